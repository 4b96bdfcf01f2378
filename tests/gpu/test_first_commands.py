"""The README's first program and its GPU sweep, on real or emulated GPUs. Run these tests without a launcher."""

import json
import os
from importlib.util import find_spec

import pytest
from support.pages import ROOT, prepare, run
from support.site import Site

from hpcdist.device import driver

pytestmark = pytest.mark.skipif(not (find_spec("cupy") and driver.gpus_present()), reason="needs CuPy and a GPU")

THREE = ("ring", "halving_doubling", "binary_blocks")


@pytest.mark.parametrize("executor", ["compiled", "python"])
def test_the_three_algorithms_average_gpu_arrays(tmp_path, executor):
    prepare(ROOT / "README.md", tmp_path)
    run(f"HPCDIST_GPU_EXECUTOR={executor} hpcdist run -n 3 -- python three.py --gpu > printed", tmp_path)
    assert (tmp_path / "printed").read_text().splitlines() == [f"[100. 101. 102. 103.] {name}" for name in THREE]


def test_the_job_script_sweeps_the_three_algorithms(tmp_path):
    site = Site(tmp_path, has_hpcdist=True)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES") or ",".join(map(str, range(len(driver.devices().bus_ids))))
    gpus = ",".join(visible.split(",")[:2])
    site.variables |= {"LAUNCH": "hpcdist run -n 2 --", "CUDA_VISIBLE_DEVICES": gpus, "SLURM_NTASKS": "2"}
    options = ["--collective", "allreduce", "--path", "auto", "-b", "4K", "-e", "4K", "--algorithms", ",".join(THREE)]
    assert site.run(*options, script="sweep-gpu.sbatch") == 0, site.log
    rows = json.loads((tmp_path / "sweep-gpu-7/sweep.json").read_text())["results"]
    assert {row["algorithm"] for row in rows} >= {*THREE}
