"""Tests that tickets prevent deadlock between programs that span two islands, and of killed islands."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import sys, time
from functools import partial
import numpy as np
from hpcdist import controller
from hpcdist.controller import start
from hpcdist.controller.scheduler import GangScheduler

start.GangScheduler = partial(GangScheduler, tickets=sys.argv[1] == "tickets")

@controller.sharded(like=np.copy)
def busy(x):
    time.sleep(0.5)
    return x

@controller.sharded
def go(x):
    return x + 1

def main(client):
    urgent = client.new_client(weight=2)
    one, other = (client.allocate(1, island) for island in (0, 1))

    def there(x):
        return go.on(other)(go.on(one)(x))

    def back(x):
        return go.on(one)(go.on(other)(x))

    x, y = client.replicate(np.zeros(1), one), urgent.replicate(np.zeros(1), other)
    wait = busy.on(one)(x)
    x = client.program(there)(x)  # whose second function gets its slot, while the first has to wait for busy's end ...
    y = urgent.program(back)(y)  # ... where this may overtake it
    print(x.get(), y.get())

controller.run(main, islands=2, policy="priority", ahead=1)
"""


def start(folder, *arguments, **how):
    (folder / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "hpcdist", "run", "-n", "3", "--", "python", "program.py", *arguments]
    return subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **how)


def test_tickets_prevent_deadlock_between_islands(tmp_path):
    with start(tmp_path, "tickets") as job:
        out, errors = job.communicate()
    assert out == "[2.] [2.]\n", errors


@pytest.mark.soak  # needs an idle machine: the client must submit both programs while `busy` runs
def test_deadlock_without_tickets_is_reported_with_the_blocked_slots(tmp_path):
    wanted = {
        "rank 1 is at slot 1, waiting to run go#2 of back (run 4)",
        "rank 2 is at slot 0, waiting to run go#2 of there (run 3)",
    }
    with start(tmp_path, "none", env={**os.environ, "HPCDIST_TIMEOUT": "1"}) as job:
        for line in job.stderr:
            wanted = {where for where in wanted if where not in line}
            if not wanted:
                job.terminate()
                break
    assert not wanted


@pytest.mark.soak
@pytest.mark.limit(900)
def test_results_stay_correct_whenever_an_island_is_killed():
    command = [sys.executable, "-m", "support.island_kills", "30"]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "after 30 kills" in done.stdout
