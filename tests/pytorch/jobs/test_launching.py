"""PyTorch scripts as users start them: the entry point, launchers, the drop-in, and how a job ends."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from hpcdist.launch import launcher

pytest.importorskip("torch")
HERE, BIN = Path(__file__).parent, Path(sys.executable).parent
SCRIPTS = HERE.parents[2] / "jobscripts"
DROPIN = ("-m", "hpcdist.dropin")


def start(*command, succeeds=True, variables=None, folder=HERE, seconds=280):
    how = {"capture_output": True, "text": True, "timeout": seconds, "check": False, "cwd": folder}
    done = subprocess.run([*map(str, command)], env={**os.environ, **(variables or {})}, **how)
    assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
    return done.stdout + done.stderr


def run(ranks, *arguments, **options):
    return start(BIN / "hpcdist", "run", "-n", ranks, "--", "python", *arguments, **options)


def torchrun(ranks, *arguments, **options):
    return start(BIN / "torchrun", "--standalone", f"--nproc-per-node={ranks}", *arguments, **options)


def mpirun(ranks, *arguments):
    """Start Python under the bare launcher, which sets none of torchrun's variables."""
    command, variables = launcher.launch(launcher.find(None), ranks, [sys.executable, *arguments], 1, root=True)
    return start(*command, variables=variables)


def test_importing_torch_registers_the_backend_and_loads_nothing_heavy():
    program = """
import sys, torch
assert "hpcdist" in torch.distributed.Backend.backend_list
assert not {"mpi4py", "numba", "click"} & {*sys.modules}
from hpcdist.adapters.backend.entry import register
register()
del torch.distributed.Backend
register()
print(*(name for name in sys.modules if name.startswith("hpcdist.")))
"""
    loaded, warning = start(sys.executable, "-c", program).splitlines()
    assert {name.removeprefix("hpcdist.") for name in loaded.split()} == {
        *("_version", "util", "util.shutdown"),
        *("adapters", "adapters.backend", "adapters.backend.entry"),
    }
    assert "cannot register the torch.distributed backend" in warning


def test_examples_have_the_losses_of_one_process():
    alone, *others = (
        re.findall(r"epoch \d: loss \S+", output)
        for output in (
            run(1, SCRIPTS / "torch_alone.py"),
            run(2, SCRIPTS / "torch_together.py"),
            run(2, *DROPIN, SCRIPTS / "torch_ddp.py"),
        )
    )
    assert len(alone) == 5
    assert [sorted(each) for each in others] == [sorted(2 * alone), alone]


def test_the_drop_in_serves_gloo_mpi_and_the_default_under_a_bare_launcher():
    program = """
import os, datetime, torch, torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
assert dist.is_mpi_available() and os.environ["LOCAL_RANK"] == str(rank)
for begin in (
    lambda: dist.init_process_group("gloo", "tcp://localhost:29500", rank=rank, world_size=size),
    lambda: dist.init_process_group(backend="mpi"),
    lambda: dist.init_process_group(),
    lambda: init_device_mesh("cpu", (size,)),
):
    begin()
    dist.monitored_barrier(timeout=datetime.timedelta(seconds=100))
    for group in (None, dist.new_group(backend="gloo")):
        dist.all_reduce(total := torch.ones(1), group=group)
        print(f"{dist.get_backend(group)} {total.item()}\\n", end="")
    dist.destroy_process_group()
"""
    assert mpirun(2, *DROPIN, "-c", program).splitlines() == ["hpcdist 2.0"] * 16


FAILING = """
import sys, torch, torch.distributed as dist
def train():
    if dist.get_rank() == 1:
        dist.all_reduce(torch.ones(1), async_op=True) if sys.argv[1] == "raise" else sys.exit(3)
        raise KeyError("my own mistake")
    dist.recv(torch.ones(1), 1) if sys.argv[1] == "raise" else dist.barrier()
dist.init_process_group("hpcdist")
try:
    train()
finally:
    if sys.argv[1] == "raise":
        dist.destroy_process_group()
"""


def test_an_exception_keeps_its_traceback_and_ends_the_job():
    output = run(2, "-c", FAILING, "raise", succeeds=False)
    assert re.search(r"line 6, in train\n(    .*\n)*KeyError: 'my own mistake'", output)  # Python 3.13 adds the source


def test_a_rank_that_exits_ends_the_job():
    assert "but rank 1 has closed the group" in run(2, "-c", FAILING, "exit", succeeds=False)


def test_the_watchdog_names_the_rank_that_the_others_wait_for():
    program = """
import time, torch, torch.distributed as dist
dist.init_process_group("hpcdist")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
if dist.get_rank() == 1:
    time.sleep(1000)
model(torch.ones(2)).sum().backward()
"""
    variables = {"HPCDIST_TIMEOUT": "8", "HPCDIST_TIMEOUT_ACTION": "abort"}
    assert re.search(
        r"rank 1 \(process .*\) is busy in other code", run(2, "-c", program, succeeds=False, variables=variables)
    )


def test_a_rank_that_exits_with_an_error_after_a_timeout_does_not_wait_for_a_stuck_one():
    program = """
import datetime, sys, time, torch, torch.distributed as dist
dist.init_process_group("hpcdist")
dist.group.WORLD.set_timeout(datetime.timedelta(seconds=0.2))
if dist.get_rank() == 1:
    time.sleep(1000)
try:
    dist.barrier()
except dist.DistBackendError as error:
    print(error, flush=True)
    sys.exit(3)
"""
    assert "Timed out after 0.2 s" in run(2, "-c", program, succeeds=False)


@pytest.mark.soak
def test_an_exit_that_is_caught_after_a_timeout_does_not_abort_the_job():
    program = """
import contextlib, datetime, sys, torch.distributed as dist
from mpi4py import MPI
dist.init_process_group("hpcdist")
dist.group.WORLD.set_timeout(datetime.timedelta(seconds=0.2))
if dist.get_rank() == 0:
    with contextlib.suppress(dist.DistBackendError):
        dist.barrier()
    with contextlib.suppress(SystemExit):
        sys.exit(3)
MPI.COMM_WORLD.Barrier()
print("finished")
"""
    assert run(2, "-c", program).count("finished") == 2


def test_the_timeout_applies_while_a_rank_has_not_called_init_process_group():
    program = """
import datetime, time, torch.distributed as dist
from mpi4py import MPI
if MPI.COMM_WORLD.rank == 1:
    time.sleep(1000)
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=0.2))
"""
    assert "waits for all ranks to call init_process_group" in run(2, *DROPIN, "-c", program, succeeds=False)


@pytest.mark.limit(1500)
@pytest.mark.parametrize(
    ("every", "launch"), [(12, run), *(pytest.param(1, each, marks=pytest.mark.soak) for each in (run, torchrun))]
)
def test_pytorchs_own_suite_passes(every, launch, tmp_path):
    outcomes = {}
    for name in ("hpcdist", "gloo", "mpi")[: 3 if every == 1 else 1]:
        launch(3, *DROPIN, HERE / "upstream_job.py", name, every, record := tmp_path / "outcomes.json", seconds=1400)
        outcomes = json.loads(record.read_text())
    failed = {name for name, outcome in outcomes.items() if outcome != "passed"}
    limitations = (HERE.parents[2] / "docs" / "limitations.md").read_text()
    assert {name: outcomes[name] for name in failed if f"`{name}`" not in limitations} == {}
    assert len(outcomes) - len(failed) >= (110 if every == 1 else 5)


@pytest.mark.soak
@pytest.mark.limit(900)
def test_an_unmodified_trainer_script_has_the_losses_of_gloo(tmp_path):
    pytest.importorskip("accelerate")
    gloo, ours = (
        json.loads(
            re.search(r"^RESULT (.*)", run(2, *flags, HERE / "trainer_job.py", folder=tmp_path), re.MULTILINE)[1]
        )
        for flags in ((), DROPIN)
    )
    assert (gloo.pop("backend"), ours.pop("backend")) == ("gloo", "hpcdist")
    assert ours == gloo
    assert ours["losses"][-1] < ours["losses"][0]
