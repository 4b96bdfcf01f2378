"""Tests that kill ranks during all-reduces and during recovery: the surviving ranks get correct results."""

import json
import os
import random
import subprocess
import sys
import time

import pytest
from click.testing import CliRunner
from support.crash.job import log

from hpcdist import algorithms
from hpcdist.cli.main import main
from hpcdist.faults.injection.command import run_with_faults
from hpcdist.faults.injection.injector import KILL, ranks_of
from hpcdist.launch.launcher import find

pytestmark = pytest.mark.limit(300)


def losses(seed):
    """Return random all-reduces that each lose one or two of 8 ranks, and the two ranks that survive them."""
    draw = random.Random(seed)
    names = [name for name in algorithms.ALLREDUCE if name != "hierarchical"]
    left, calls = [*range(8)], []
    while len(left) > 2:
        name = draw.choice(names)
        steps = len(algorithms.allreduce(name, len(left)).steps)
        lost = draw.sample(left, min(draw.choice([1, 1, 2]), len(left) - 2))
        events = {lost[0]: (KILL, draw.randrange(steps + 1)), **dict.fromkeys(lost[1:], (KILL, -1))}
        calls.append({"algorithm": name, "events": events})
        left = [rank for rank in left if rank not in lost]
    return calls, left


@pytest.mark.parametrize(
    "seed",
    [0, *(pytest.param(seed, marks=pytest.mark.long if seed < 3 else pytest.mark.soak) for seed in range(1, 11))],
)
def test_surviving_ranks_get_correct_results(seed):
    calls, left = losses(seed)
    found = run_with_faults(8, 100_000, calls, timeout=200)
    assert found["wrong"] == 0
    assert found["survivors"] == left
    assert len(found["recovery_s"]) == len(calls)


BY_A_QUORUM = """
import atexit, os, signal, sys
import numpy as np
from mpi4py import MPI
from hpcdist import Resilient
from hpcdist.faults.quorum import Rules
from hpcdist.faults.quorum_group import QuorumGroup

mine = MPI.COMM_WORLD.rank
atexit.register(os.write, 1, f"rank {mine} is right\\n".encode())
world = QuorumGroup(MPI.COMM_WORLD, Rules(heartbeat=0.2, healthy=5, join=float("inf"), closed=True))
x = np.empty(10_000, np.int64)
total = world.plan(x, algorithm="halving_doubling")
for step in range(3):
    x[:] = np.arange(x.size) + 1000 * mine
    if step:
        total.bound.plan.bound.insert(1, lambda: mine == step and os.kill(os.getpid(), signal.SIGKILL))
    total()
    left = [rank for rank in range(5) if not 0 < rank <= min(step, 2)]
    assert world.ranks == left, (world.ranks, left)
    assert (x == sum(np.arange(x.size) + 1000 * rank for rank in left)).all()
assert isinstance(world, Resilient)
assert world.comm.allgather(mine) == [0, 3, 4]
"""


@pytest.mark.long
def test_quorum_determines_the_surviving_ranks_without_ulfm():
    command = [*HPCDIST, "run", "-n", "5", "--survive", "--", sys.executable, "-c", BY_A_QUORUM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert sorted(done.stdout.splitlines()) == [f"rank {rank} is right" for rank in (0, 3, 4)], done.stderr
    assert "Traceback" not in done.stderr


ENDINGS = """
import os, signal, sys
import numpy as np
from mpi4py import MPI
import hpcdist
from hpcdist.faults import quorum, quorum_group

rules = quorum.Rules(heartbeat=0.2, healthy=5, join=float("inf"), closed=True)
world = hpcdist.Resilient(MPI.COMM_WORLD) if sys.argv[2] == "any" else quorum_group.QuorumGroup(MPI.COMM_WORLD, rules)
total = world.plan(np.ones(10), algorithm="ring")
for _ in range(int(sys.argv[3])):
    total()
MPI.COMM_WORLD.Barrier()
if str(MPI.COMM_WORLD.rank) in sys.argv[1]:
    os.kill(os.getpid(), signal.SIGKILL)
total()
raise SystemExit(3)
"""


def ending(ranks, killed, group="any", earlier_calls=1):
    program = [sys.executable, "-c", ENDINGS, killed, group, str(earlier_calls)]
    command = [*HPCDIST, "run", "-n", str(ranks), "--survive", "--", *program]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)


def test_the_exit_code_of_the_survivors_is_kept():
    assert ending(3, "2").returncode == 3


def test_a_rank_may_die_before_the_first_all_reduce():
    assert ending(3, "2", earlier_calls=0).returncode == 3


def test_a_job_whose_ranks_are_all_killed_fails():
    assert ending(2, "01").returncode == 128 + 9


def test_the_survivors_get_an_error_if_most_quorum_servers_die():
    if find(None).maker == "Open MPI":
        pytest.skip("Open MPI 5 has ULFM")
    done = ending(4, "01", "quorum")
    assert done.returncode == 1
    assert "too many ranks have failed at once" in done.stderr


def test_training_rejects_survive_without_ulfm(tmp_path):
    if find(None).maker == "Open MPI":
        pytest.skip("Open MPI 5 has ULFM")
    job = train(tmp_path, 2)
    assert job.wait(100) == 1
    assert (tmp_path / "output.txt").read_text().count("Leave out --survive") == 2


def test_faults_run_reports_the_survivors_and_the_recovery_time():
    done = CliRunner().invoke(
        main, ["faults", "run", "-n", "3", "--algorithm", "tree", "--nbytes", "8KiB", "--kill", "0@1", "--json", "-"]
    )
    assert done.exit_code == 0, done.output
    found = json.loads(done.output)
    assert (found["wrong"], found["survivors"]) == (0, [1, 2])
    assert found["recovery_s"] > 0


def test_stopped_rank_is_reported_and_killed_but_a_slow_rank_is_kept():
    options = ["--stop", "1@2", "--slow", "0:5", "--json", "-"]  # rank 0 reports, so its own sleeps bound the time
    done = CliRunner().invoke(main, ["faults", "run", "-n", "3", "--nbytes", "800KiB", *options])
    assert done.exit_code == 0, done.output
    found = json.loads(done.output)
    assert (found["wrong"], found["survivors"]) == (0, [0, 2])
    assert "rank 1 (process" in found["said"][0]
    assert found["slow_s"] > 2 * found["usual_s"] > 0


def test_faults_can_be_injected_into_a_user_program():
    program = [
        "python",
        "-c",
        "import os, time; time.sleep(600 * int(os.environ.get('PMIX_RANK') or os.environ['PMI_RANK']))",
    ]
    command = [*HPCDIST, "faults", "run", "-n", "2", "--kill", "1@0.5s", "--", *program]
    assert subprocess.run(command, timeout=100, check=False).returncode == 0


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ("--kill 1", "expected RANK@WHEN, got '1'"),
        ("--kill 1@1s", "must be a time such as 1.5s with a COMMAND"),
        ("--kill 1@1 true", "must be a time such as 1.5s with a COMMAND"),
        ("--slow 1", "expected RANK:FACTOR"),
        ("--slow 1:2 -- true", "apply only to the built-in all-reduce"),
        ("--slow 5:2", "leave one rank unaffected; got ranks 5"),
        ("--kill 7@1", "must name ranks from 0 to 2, kill or stop each rank at most once"),
        ("--kill 1@1 --kill 1@2", "must name ranks from 0 to 2, kill or stop each rank at most once"),
        ("--kill 0@1 --kill 1@1 --kill 2@1", "must name ranks from 0 to 2, kill or stop each rank at most once"),
        ("--algorithm rong", "no all-reduce algorithm called 'rong'"),
    ],
)
def test_invalid_fault_options_are_usage_errors(arguments, why):
    done = CliRunner().invoke(main, f"faults run -n 3 {arguments}".split())
    assert done.exit_code == 2
    assert why in " ".join(done.output.split())


# --- training ---

HPCDIST = [sys.executable, "-m", "hpcdist"]
STEPS = 96


def train(folder, ranks, *options):
    settings = ["--epochs", "4", "--batch", "60", "--out", str(folder), *options]
    with open(folder / "output.txt", "w") as output:
        return subprocess.Popen(
            [*HPCDIST, "run", "-n", str(ranks), "--survive", "--", *HPCDIST, "train", *settings],
            stdout=output,
            stderr=output,
        )


OVERLAPPED_EXPLICIT = ["--algorithm", "explicit:ring", "--bucket-bytes", "64"]


@pytest.mark.parametrize(
    ("ranks", "lost", "options", "source"),
    [
        (3, [0], [], "the memory of rank 1"),
        pytest.param(4, [2, 0, 1], ["--spares", "1"], "the memory of rank 3", marks=pytest.mark.long),
        pytest.param(3, [1], ["--shard-optimizer", "--checkpoint-every", "10"], "step-000000", marks=pytest.mark.long),
        pytest.param(4, [1], ["--pp", "2", "--checkpoint-every", "5"], "step-000000", marks=pytest.mark.long),
        pytest.param(4, [1], OVERLAPPED_EXPLICIT, "the memory of rank 0", marks=pytest.mark.soak),
        pytest.param(
            4, [0, 3], ["--pp", "2", "--spares", "2", "--checkpoint-every", "5"], "step-000000", marks=pytest.mark.soak
        ),
    ],
)
@pytest.mark.digits
def test_training_continues_after_ranks_are_lost(tmp_path, monkeypatch, ranks, lost, options, source):
    if options is OVERLAPPED_EXPLICIT:
        monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    if find(None).maker != "Open MPI":
        pytest.skip("training goes on by ULFM, which Open MPI 5 has")
    job = train(tmp_path, ranks, *options)
    for number, rank in enumerate(lost):
        while len(log(tmp_path)) < 15 + 20 * number:
            assert job.poll() is None, (tmp_path / "output.txt").read_text(errors="replace")
            time.sleep(0.001)
        ranks_of(job.pid)[rank].kill()
    assert job.wait(120) == 0
    output = (tmp_path / "output.txt").read_text(errors="replace")
    assert f"resumed from {source}" in output.replace(f"{tmp_path}{os.sep}checkpoints{os.sep}", "")
    assert [int(row["step"]) for row in log(tmp_path)] == [*range(1, STEPS + 1)]
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["test_accuracy"] > 0.9
    assert summary["execution"]["ranks"] == (2 if "--pp" in options else ranks - len(lost))
