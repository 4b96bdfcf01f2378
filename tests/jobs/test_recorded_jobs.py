"""HPCDIST_TIMELINE in whole jobs: every way to end leaves a record, and a bad folder does no harm."""

import re
import sys

import pytest
from support.commands import run_in
from support.timelines import load

from hpcdist.timeline.summary import summarize

PROGRAM = """
import os, signal, time
import numpy as np
from mpi4py import MPI
import hpcdist
from hpcdist.checkpoint import Store

comm = MPI.COMM_WORLD
weights = [np.zeros(1000, np.float32)]
optimizer = hpcdist.DistributedOptimizer(comm, weights, "sgd", 0.1, algorithm="ring")
optimizer.step([np.ones(1000, np.float32)])
with Store(comm, "checkpoints") as store:
    store.save(1, optimizer.state_dict())
plan = hpcdist.plan(comm, np.ones(10), algorithm="ring")
if comm.rank == 1:
    {}
plan()
"""


def job(folder, ending, **variables):
    launch = sys.executable, "-m", "hpcdist", "run", "-n", "2", "--"
    return run_in(folder, *launch, sys.executable, "-c", PROGRAM.format(ending), **variables)


@pytest.mark.parametrize("ending", ["pass", "1 / 0", "os.kill(os.getpid(), signal.SIGTERM)"])
def test_a_rank_writes_its_record_when_it_ends(tmp_path, ending):
    code, output = job(tmp_path, ending, HPCDIST_TIMELINE="record")
    assert (code == 0) == (ending == "pass"), output
    names = load(tmp_path / "record").records[1].names
    assert {*names} >= {"DistributedOptimizer.step", "saving a checkpoint", "allreduce by ring"}


def test_the_record_of_a_hang_has_the_open_receive(tmp_path):
    job(tmp_path, "time.sleep(90)", HPCDIST_TIMELINE="record", HPCDIST_TIMEOUT="5", HPCDIST_TIMEOUT_ACTION="abort")
    unfinished = [row["unfinished"] for row in summarize(load(tmp_path / "record"))["ranks"]]
    assert unfinished == ["allreduce by ring, scatter-reduce, step 0: receive from rank 1", None]


def test_a_folder_that_cannot_be_written_gives_one_warning(tmp_path):
    code, output = job(tmp_path, "pass", HPCDIST_TIMELINE="/dev/null/record")
    assert (code, output.count("HPCDIST_TIMELINE cannot be written")) == (0, 1), output


def test_later_launches_keep_the_earlier_recordings(tmp_path, capsys):
    job(tmp_path, "1 / 0", HPCDIST_TIMELINE="record")
    first = {path: path.read_bytes() for path in (tmp_path / "record").iterdir()}
    job(tmp_path, "pass", HPCDIST_TIMELINE="record")
    run_in(tmp_path, sys.executable, "-c", PROGRAM.format("pass"), HPCDIST_TIMELINE="record")
    assert {path: path.read_bytes() for path in first} == first
    assert [row["unfinished"] for row in summarize(load(tmp_path / "record"))["ranks"]] == [None, None]
    assert re.findall(r"npz: (\d) rank", capsys.readouterr().out) == ["2", "1"]


def test_an_earlier_launch_does_not_stand_in_for_a_killed_one(tmp_path):
    job(tmp_path, "pass", HPCDIST_TIMELINE="record")
    assert sorted(path.name for path in (tmp_path / "record").iterdir()) == ["rank-0.npz", "rank-1.npz"]
    killed = PROGRAM.replace('"checkpoints"', '"others"').format("pass") + "os.kill(os.getpid(), signal.SIGKILL)"
    run_in(tmp_path, sys.executable, "-c", killed, HPCDIST_TIMELINE="record")
    with pytest.raises(ValueError, match=r"newest launch .*\(1 rank, .* has left no record"):
        load(tmp_path / "record")
    assert [*load(tmp_path / "record" / "rank-0.npz").records] == [0, 1]
