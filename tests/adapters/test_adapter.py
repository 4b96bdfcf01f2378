"""Tests of the PyTorch adapter on several ranks, compared with plain PyTorch, and of the example programs."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")
SCRIPTS = Path(__file__).parents[2] / "jobscripts"


def run(ranks, program):
    command = [Path(sys.executable).with_name("hpcdist"), "run", "-n", str(ranks), "--", "python", str(program)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_losses_match_ddp_with_gloo(ranks):
    assert "equal" in run(ranks, Path(__file__).with_name("ddp_job.py"))


@pytest.mark.parametrize("ranks", [1, 3])
def test_ranks_stay_in_sync_with_empty_batches_closures_and_accumulation(ranks):
    assert "equal" in run(ranks, Path(__file__).with_name("steps_job.py"))


@pytest.mark.parametrize("ranks", [1, 3])
def test_torch_modules_work_as_pipeline_stages(ranks):
    assert "equal" in run(ranks, Path(__file__).with_name("stage_job.py"))


def test_collectives_accept_cpu_tensors():
    assert "equal" in run(2, Path(__file__).with_name("tensors_job.py"))


def test_distributed_example_matches_the_losses_of_the_single_process_example():
    alone, together = (
        re.findall(r"epoch (\d): loss (\S+)", run(ranks, SCRIPTS / name))
        for ranks, name in ((1, "torch_alone.py"), (4, "torch_together.py"))
    )
    assert sorted(together) == sorted(4 * alone)
