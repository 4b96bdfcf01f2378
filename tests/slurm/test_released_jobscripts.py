"""The job scripts of the first and third releases still run under a real Slurm. GPUs are emulated."""

import json

import pytest
from support.released import FIRST, THIRD, check_out
from test_gpu_scripts import SMALL, TRAIN, completed, emulated, flags_for, needs_emulation
from test_jobscripts import with_torch

pytestmark = [pytest.mark.soak, pytest.mark.limit(400)]


@pytest.mark.parametrize("release", [FIRST, THIRD])
@pytest.mark.parametrize(
    ("name", "flags", "arguments", "result"),
    [
        ("train", ["--nodes=2"], TRAIN, "summary.json"),
        ("resume", ["--nodes=2"], TRAIN, "summary.json"),
        ("tune", ["--nodes=2"], SMALL, "selection.json"),
        ("sweep", [], SMALL, "selection.json"),
        pytest.param("sweep-gpu", flags_for(2), SMALL, "selection.json", marks=needs_emulation),
        pytest.param("train-gpu", flags_for(2), TRAIN, "summary.json", marks=needs_emulation),
    ],
)
def test_the_script_completes(slurm, tmp_path_factory, release, name, flags, arguments, result):
    script = check_out(release, tmp_path_factory.mktemp("release")) / "jobscripts" / f"{name}.sbatch"
    env = emulated(slurm, 2) if name.endswith("gpu") else {}
    job = completed(slurm, slurm.submit(script, *flags, arguments=arguments, env=env))
    assert json.loads((slurm.folder / f"{name}-{job}" / result).read_text())


@pytest.mark.parametrize(
    ("name", "command", "program"), [("program", ["python"], "own_model.py"), ("torch", [], "torch_ddp.py")]
)
def test_the_script_runs_a_users_program(slurm, tmp_path_factory, name, command, program):
    scripts = check_out(THIRD, tmp_path_factory.mktemp("release")) / "jobscripts"
    arguments, env = [*command, scripts / program], with_torch() if name == "torch" else {}
    job = completed(slurm, slurm.submit(scripts / f"{name}.sbatch", "--nodes=2", arguments=arguments, env=env))
    assert "loss" in (slurm.folder / f"{name}-{job}.out").read_text()


@needs_emulation
@pytest.mark.limit(900)
def test_the_gpu_report_script_writes_its_report(slurm, tmp_path_factory):
    script = check_out(THIRD, tmp_path_factory.mktemp("release")) / "jobscripts" / "gpu-report.sbatch"
    arguments = ["--max-bytes", "64KiB"]
    job = completed(slurm, slurm.submit(script, *flags_for(2, nodes=1), arguments=arguments, env=emulated(slurm, 2)))
    assert (slurm.folder / f"gpu-report-{job}.md").read_text()
