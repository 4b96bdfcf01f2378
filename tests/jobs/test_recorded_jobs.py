"""HPCDIST_TIMELINE in whole jobs: every way to end leaves a record, and a bad folder does no harm."""

import re
import sys
from pathlib import Path

import pytest
from support.commands import run_in
from support.timelines import load

from hpcdist.timeline.summary import summarize
from hpcdist.timeline.text import in_words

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


FUNCTION = """
def allreduce(comm, buffer):
    other = buffer.copy()
    comm.Sendrecv(buffer, 1 - comm.rank, recvbuf=other, source=1 - comm.rank)
    buffer += other
"""


def test_a_recorded_sweep_has_only_its_measured_calls_and_escapes_their_names(tmp_path):
    (tmp_path / "a\a.py").write_text(FUNCTION)
    names = "ring", "explicit:ring", "explicit:a\a.py:allreduce"
    hpcdist = sys.executable, "-m", "hpcdist"
    options = f"sweep --algorithms {','.join(names)} -b 1K -e 2K --samples 1 --iterations 1 --warmup 1".split()
    code, output = run_in(tmp_path, *hpcdist, "run", "-n", "2", "--", *hpcdist, *options, HPCDIST_TIMELINE="record")
    assert (code, "\a" in output) == (0, False), output
    summary = summarize(load(tmp_path / "record"))
    assert {(row["name"], row["nbytes"], row["has_details"]) for row in summary["collectives"]} == {
        (f"allreduce by {name}", nbytes, True) for name in names for nbytes in (1024, 2048)
    }
    assert sum(line.startswith("  allreduce by") for line in in_words(summary)) == 6


def test_a_script_that_has_used_hpcdist_can_call_the_command(tmp_path):
    job(tmp_path, "pass", HPCDIST_TIMELINE="record")
    script = PROGRAM.replace('"checkpoints"', '"others"').format("pass")
    script += "from support.timelines import load\nassert len(load(Path('record')).records) == 2"
    preamble = f"import sys\nfrom pathlib import Path\nsys.path.append({str(Path(__file__).parents[1])!r})"
    code, output = run_in(tmp_path, sys.executable, "-c", preamble + script, HPCDIST_TIMELINE="record")
    assert code == 0, output
