"""Tests of a controller whose islands are separate MPI jobs: querying their status, killing one and draining one."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

PROGRAM = """
import os, signal, sys, time
import numpy as np
from hpcdist import HostError, controller

@controller.sharded
def parents(x):
    return np.array([[os.getpid(), os.getppid()]])

@controller.sharded
def step(x, y):
    return 2 * x + y

@controller.sharded
def same(x):
    return x

def main(client):
    slices = [client.allocate(2, island) for island in (0, 1)]
    zeros = [client.scatter(np.zeros(2), each) for each in slices]
    processes = [parents.on(each)(zero).get() for each, zero in zip(slices, zeros)]
    one, other = slices
    x, lost = client.scatter(np.arange(4.0), one), client.scatter(np.arange(4.0), other)
    print("ready", flush=True)
    sys.stdin.readline()
    both = client.program(lambda x: step.on(one)(step.on(other)(x, x), x))
    mine = client.new_client()
    y = mine.scatter(np.ones(2), one)
    began = time.perf_counter()
    for process in {*processes[1].ravel()}:
        os.kill(int(process), signal.SIGKILL)
    for _ in range(10):
        x, y = both(x), step.on(one)(y, y)
    assert y.get().tolist() == [3.0**10] * 2
    assert x.get().tolist() == [each * 7.0**10 for each in range(4)]
    print(f"right {time.perf_counter() - began:.3f} s after the kill")
    try:
        step.on(other)(lost, lost)
    except HostError as error:
        print(error, flush=True)
    while len(client.islands()) < 2:
        time.sleep(0.05)
    print("another", flush=True)
    while client.islands()[0].number == 0:
        x = same.on(one)(x)
        x.get()
    print(x.get().tolist() == [each * 7.0**10 for each in range(4)], flush=True)
    sys.stdin.readline()

if __name__ == "__main__":
    controller.run(main, 2)
"""
HPCDIST = [sys.executable, "-m", "hpcdist"]


@pytest.mark.long
def test_attached_islands_can_be_killed_replaced_and_drained(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

    def start(*command, **how):
        return jobs.enter_context(subprocess.Popen([*HPCDIST, *command], cwd=tmp_path, start_new_session=True, **how))

    def ask(*command):
        return subprocess.run([*HPCDIST, "controller", *command], cwd=tmp_path, capture_output=True, text=True)

    with ExitStack() as jobs:
        client = start("controller", "start", "--", sys.executable, "program.py", **pipes)
        try:
            islands = [start("run", "-n", "2", "--", *HPCDIST, "controller", "attach") for _ in range(2)]
            assert client.stdout.readline() == "ready\n"
            said = ask("status").stdout
            assert said.startswith("python program.py, on ")
            assert "island 0: 2 hosts on " in said
            assert "island 1: 2 hosts on " in said
            client.stdin.write("\n")
            client.stdin.flush()
            assert client.stdout.readline().startswith("right ")
            assert "a shard of an array of shape (4,) was lost with ranks " in client.stdout.readline()
            islands.append(start("run", "-n", "2", "--", *HPCDIST, "controller", "attach"))
            assert client.stdout.readline() == "another\n"
            assert "cannot drain island 1: the active islands are [0, 2]" in ask("drain", "1").stderr
            left = next(island for island in islands if island.poll() is None)
            os.kill(left.pid, signal.SIGUSR1)  # simulates the warning before the job's time limit
            assert client.stdout.readline() == "True\n"
            client.stdin.close()
            assert client.wait() == 0
            assert sorted(island.wait() != 0 for island in islands) == [False, False, True]
            assert "cannot reach a controller" in ask("status").stderr
        except BaseException:
            for job in (client, *islands):
                os.killpg(job.pid, signal.SIGKILL)
            raise
