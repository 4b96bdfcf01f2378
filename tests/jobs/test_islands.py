"""Islands that would wait for each other for ever, but for the tickets of programs that run on both."""

import os
import subprocess
import sys

import pytest

from hpcdist.bench.controller import report
from hpcdist.bench.saved import read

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
    urgent = client.another(weight=2)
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


def test_tickets_keep_islands_from_waiting_for_each_other(tmp_path):
    with start(tmp_path, "tickets") as job:
        out, errors = job.communicate()
    assert out == "[2.] [2.]\n", errors


def test_without_tickets_they_hang_and_say_where(tmp_path):
    wanted = {"rank 1 is at slot 1, for go#2 of back (run 4)", "rank 2 is at slot 0, for go#2 of there (run 3)"}
    with start(tmp_path, "none", env={**os.environ, "HPCDIST_TIMEOUT": "1"}) as job:
        for line in job.stderr:
            wanted = {where for where in wanted if where not in line}
            if not wanted:
                job.terminate()
                break
    assert not wanted


@pytest.mark.long
def test_a_client_is_measured_beside_others(tmp_path):
    """What it measures here says nothing."""
    quick = ["--hosts", "2", "--rounds", "1", "--seconds", "0.1", "--ray", "none", "--out", tmp_path]
    command = [sys.executable, "-m", "hpcdist", "bench", "controller", *quick]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    part = read(tmp_path / "controller.json", report.Part).parts["3 ranks"]
    assert part.missing == []
    assert {row.who for row in part.rows} == {
        report.OURS,
        report.FUTURES,
        report.RANKS,
        report.PARALLEL,
        report.SEQUENTIAL,
        report.PIPELINE,
    }
    assert [row.what for row in part.rows].count(report.DEVIATION) == 1
    assert "of 150." in (tmp_path / "controller.md").read_text()
