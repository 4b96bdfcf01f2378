"""Kill islands of a controller at random moments, and check that all results stay correct.

    PYTHONPATH=tests python -m support.island_kills KILLS

This process is the client, and one island stays up throughout. A program alternates between that island and the one to
be killed, while a second client computes on the surviving island only. A tenth as many islands are then drained.
"""

import random
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Timer

import numpy as np
import psutil
from mpi4py import MPI

from hpcdist import controller
from hpcdist.controller.start import attach
from hpcdist.faults.injection.command import launch_command
from hpcdist.tools.bench.harness.processes import Process, temporary_folder

HOSTS = 2  # per island
SOON = 0.05  # the most seconds until a kill


@controller.sharded
def add(x):
    return x + 1


@controller.sharded(summed=True)
def add_all(x, hosts):
    return (x + 1) / hosts


def attached(client, job):
    """Wait until the island of `job` has joined the controller, and return its processes."""
    while len(client.islands()) < 2:
        assert job.poll() is None, f"an island exited with code {job.returncode} before it attached"
        time.sleep(0.005)
    return psutil.Process(job.pid).children(recursive=True)


def kill(processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def trial(client, other, job, seed, dies):
    draw = random.Random(seed)
    processes = attached(client, job)
    island = client.islands()[1].number
    lasting, doomed = client.allocate(HOSTS, 0), client.allocate(HOSTS, island)
    first = np.arange(draw.choice([3.0, 1e3, 1e5]))
    x, y, steps = client.replicate(first, lasting), other.scatter(first, lasting), 0

    @client.program
    def step(x):
        return add_all.on(lasting)(add_all.on(doomed)(add.on(lasting)(x), HOSTS), HOSTS)

    if dies:
        Timer(draw.uniform(0, SOON), kill, [processes]).start()
    else:
        step(x).wait()
        client.drain(island)
    is_gone = False
    while not is_gone:
        is_gone = len(client.islands()) < 2
        for _ in range(1 if is_gone else draw.randint(1, 8)):
            x, y, steps = step(x), add.on(lasting)(y), steps + 1
        np.testing.assert_array_equal(x.get(), first + 3 * steps, f"seed {seed}, step {steps}")
        np.testing.assert_array_equal(y.get(), first + steps, f"seed {seed}, step {steps}")


def main(kills):
    drains = -(-kills // 10)
    with temporary_folder() as folder, ExitStack() as jobs:
        file = folder / "controller.json"
        island = Process(*launch_command(HOSTS, [sys.executable, "-m", __spec__.name, "attach", str(file)]))

        def trials(client):
            for seed in range(kills + drains):
                with client.new_client() as own, client.new_client() as other:
                    trial(own, other, jobs.enter_context(island.running()), seed, dies=seed < kills)

        jobs.enter_context(island.running())
        controller.run(trials, comm=MPI.COMM_SELF, file=file)
    print(f"all results were correct after {kills} kills and {drains} drains")


if __name__ == "__main__":
    if sys.argv[1] == "attach":  # an island, which finds the functions in its own copy of this module
        attach(Path(sys.argv[2]), MPI.COMM_WORLD)
    else:
        main(int(sys.argv[1]))
