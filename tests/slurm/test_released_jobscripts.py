"""The job scripts of the first release still run under a real Slurm. GPUs are emulated."""

import json

import pytest
from released import FIRST, check_out
from test_gpu_scripts import SMALL, TRAIN, completed, emulated, flags_for, needs_emulation

pytestmark = [pytest.mark.soak, pytest.mark.limit(400)]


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
def test_the_script_completes(slurm, tmp_path_factory, name, flags, arguments, result):
    script = check_out(FIRST, tmp_path_factory.mktemp("release")) / "jobscripts" / f"{name}.sbatch"
    env = emulated(slurm, 2) if name.endswith("gpu") else {}
    job = completed(slurm, slurm.submit(script, *flags, arguments=arguments, env=env))
    assert json.loads((slurm.folder / f"{name}-{job}" / result).read_text())
