"""What only a real CUDA-aware Open MPI can show. `make test-cuda-aware` runs this."""

import os
import subprocess
import sys

import cuda_emulation
import numpy as np
import pytest
from gpus import cupy

import hpcdist
from hpcdist.util.launcher_variables import singleton_environment

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(not cuda_emulation.HAS_AWARE_LIBRARY, reason="needs that library")]


@pytest.mark.gpu_sample
def test_the_library_moves_the_data(comm, memory):
    x = cupy.ones(1 << 18, np.float32)
    hpcdist.allreduce(comm, x.copy(), algorithm="ring")  # a communicator's first call checks a sum on the host
    with cuda_emulation.counting() as counted:
        hpcdist.allreduce(comm, x, algorithm="ring")
    assert bool(counted["mpi_copies"]) == (comm.size > 1)
    assert not counted["bytes_to_host"]
    assert (x.get() == comm.size).all()


@pytest.mark.parametrize("is_on", [True, False])
def test_the_doctor_finds_the_support_or_names_its_switch(comm, tmp_path, is_on):
    output = None
    if comm.rank == 0:
        variables = {"OMPI_MCA_opal_cuda_support": str(is_on).lower(), "XDG_CACHE_HOME": str(tmp_path)}
        command = [sys.executable, "-m", "hpcdist", "doctor"]
        environment = singleton_environment(os.environ) | variables
        output = subprocess.run(command, env=environment, capture_output=True, text=True, check=False).stdout
    output = " ".join(comm.bcast(output).split())
    assert f"{'yes' if is_on else 'no'}, according to a test send" in output
    assert "in one process" not in output
    assert ("OMPI_MCA_opal_cuda_support=true" in output) == (not is_on)
