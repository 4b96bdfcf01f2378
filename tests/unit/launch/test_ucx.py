"""`hpcdist run --cuda-aware`, and the one message that ends a job without a CUDA-aware MPI."""

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpcdist.launch import command, ucx
from hpcdist.launch.job.launchers import cause_in
from hpcdist.launch.launcher import Launcher
from hpcdist.launch.launcher_output import RULE, Relay
from hpcdist.mpi import library
from hpcdist.mpi.library import how_to_get_aware
from hpcdist.mpi.network import TCP, Network

ABORT = (
    RULE + b"MPI_ABORT was invoked on rank 0 in communicator MPI_COMM_WORLD\n  Errorcode: 1\n\nNOTE: ...\n" + RULE
    + RULE + b"prterun has exited due to process rank 0 with PID 0 on node a calling\nabort.\n" + RULE
)  # fmt: skip


@pytest.fixture
def dry_run(monkeypatch):
    """Return a function that gives the output of a dry run, for a folder of the wheel and an MPI library."""
    monkeypatch.setattr("os.environ", {"LD_LIBRARY_PATH": "/site", "OMPI_MCA_pml": "ob1"})

    def run(*flags, folder=Path("/wheel"), maker="Open MPI"):
        monkeypatch.setattr(ucx, "folder", lambda: folder)
        monkeypatch.setattr(command, "find", lambda _: Launcher("mpirun", maker))
        return CliRunner().invoke(command.run, ["-n", "2", "--dry-run", *flags, "--", "program"])

    return run


def test_only_the_flag_selects_the_wheels_ucx(dry_run):
    plain = dry_run().output
    assert "ucx" not in plain
    assert "LD_LIBRARY_PATH" not in plain
    assert "Start the job with `hpcdist run --cuda-aware`" in how_to_get_aware()
    assert set(shlex.split(dry_run("--cuda-aware").output)) >= {
        "LD_LIBRARY_PATH=/wheel:/site",
        "OMPI_MCA_pml=ucx",
        "OMPI_MCA_opal_common_ucx_tls=any",
        "OMPI_MCA_opal_common_ucx_devices=any",
    }
    assert "--cuda-aware is in effect" in how_to_get_aware()
    assert "UCX_TLS" not in how_to_get_aware()
    assert "the UCX wheel" in Network(TCP, idle_ports={"mlx5_0:1": "InfiniBand"}).remedy


NO_CACHES = {"UCX_MEMTYPE_CACHE": "no", "UCX_RCACHE_ENABLE": "n"}


@pytest.mark.parametrize(
    ("variables", "step"),
    [
        ({}, "Export OMPI_MCA_opal_cuda_support=true UCX_MEMTYPE_CACHE=n UCX_RCACHE_ENABLE=n;"),
        ({"OMPI_MCA_opal_cuda_support": "1", "UCX_MEMTYPE_CACHE": "n"}, "Export UCX_RCACHE_ENABLE=n;"),
        ({"OMPI_MCA_opal_cuda_support": "True", **NO_CACHES}, "check that CuPy works"),
        ({"OMPI_MCA_opal_cuda_support": "1", **NO_CACHES, "UCX_TLS": "rc"}, "UCX_TLS=rc allows cuda_copy"),
    ],
)
def test_under_condas_open_mpi_the_advice_has_only_the_missing_steps(monkeypatch, tmp_path, variables, step):
    (tmp_path / "conda-meta").mkdir()
    (tmp_path / "conda-meta/openmpi-5.0.11-0.json").touch()
    monkeypatch.setattr(library, "libraries", lambda: [f"{tmp_path}/lib/libmpi.so.40"])
    monkeypatch.setattr("os.environ", variables)
    advice = how_to_get_aware()
    assert step in advice
    assert "--cuda-aware" not in advice
    assert "use conda" not in advice


def test_a_job_names_the_remedy_for_a_ucx_without_threads():
    output = "pml_ucx.c:335  Warning: UCP worker does not support MPI_THREAD_MULTIPLE. PML UCX could not be selected"
    assert "MPI4PY_RC_THREAD_LEVEL=serialized" in cause_in(output)


@pytest.mark.parametrize(
    ("machine", "said"), [({"folder": None}, "pip install libucx-cu1"), ({"maker": "MPICH"}, "needs Open MPI")]
)
def test_the_flag_is_refused_where_it_would_do_nothing(dry_run, machine, said):
    result = dry_run("--cuda-aware", **machine)
    assert result.exit_code == 1
    assert said in result.output


def test_the_banners_of_an_abort_are_left_out_only_after_its_explanation():
    relay = Relay()
    relay.start()
    assert relay._filtered(ABORT) == ABORT
    assert relay._filtered(b"hpcdist: error: why\n" + ABORT) == b"hpcdist: error: why\n"
    relay.finish()
