"""A sweep on GPUs has every collective, explicit code and all baselines, and measures each on the right paths."""

import json
import os
from collections import Counter

import gpus
import numpy as np
import pytest
from default_path import automatic_path
from mpi4py import MPI
from support import sweep_cases
from support.sweep_ranks import folder

import hpcdist
from hpcdist.algorithms.custom import EXPLICIT_MAIN, MAIN
from hpcdist.collectives.run.library import nccl
from hpcdist.sweep import tune
from hpcdist.sweep.collectives import COLLECTIVES, NCCL_CALLS, WITH_PHASES
from hpcdist.sweep.run import Sweep
from hpcdist.transport.mpi import transport_of

__all__ = ["automatic_path", "folder"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)

SIZE = MPI.COMM_WORLD.size
HAS_NCCL = nccl.bindings() and gpus.HAS_OWN_GPU
OF_LIBRARY = {"staged", "aware"} if gpus.HAS_AWARE_COLLECTIVES else {"staged"}


def swept(comm, folder, **changes):
    """Return the results of a sweep of one size, which must all be right."""
    usual = {"device": "cuda", "sizes": (1000,), "samples": 1, "iterations": 1, "json": folder / "s.json"}
    assert Sweep(comm, sweep_cases.options(**usual | changes), gpus.GPU).run() == 0
    document = json.loads((folder / "s.json").read_text())
    assert {row["wrong"] for row in document["results"]} == {0}
    return document


def paths_of(document, name):
    return {row["path"] for row in document["results"] if row["algorithm"].split()[0] == name}


@pytest.mark.parametrize(
    "collective",
    [pytest.param(name, marks=[pytest.mark.gpu_sample] * (name in WITH_PHASES[1:])) for name in COLLECTIVES],
)
def test_every_collective_is_measured_beside_its_baselines(comm, folder, collective):
    what = COLLECTIVES[collective]
    names = what.algorithms[:1]
    document = swept(comm, folder, collective=collective, algorithms=names, path=("auto", "staged"))
    assert all(paths_of(document, name) == {"peer", "staged"} for name in names)
    assert paths_of(document, what.library) == OF_LIBRARY
    of_nccl = [row["path"] for row in document["results"] if row["algorithm"] == NCCL_CALLS.get(collective)]
    assert of_nccl == ["nccl"] * 2 * bool(HAS_NCCL and collective in NCCL_CALLS)
    assert not os.environ.get("HPCDIST_PATH")


@pytest.mark.gpu_sample
@pytest.mark.extra_ranks(6, 7)
def test_explicit_code_is_measured_if_mpi_takes_its_buffers(comm, folder, capsys):
    changes = {"collective": ",".join(WITH_PHASES), "algorithms": ("ring", *EXPLICIT_MAIN), "library": False}
    rows = swept(comm, folder, **changes)["results"]
    measured = {(row["collective"], row["algorithm"], row["path"]) for row in rows if row["algorithm"] != "ring"}
    wanted = {(collective, name, "aware") for collective in WITH_PHASES for name in EXPLICIT_MAIN}
    assert measured == (wanted if gpus.IS_AWARE else set())
    assert comm.rank or ("explicit:ring is skipped" in capsys.readouterr().out) != gpus.IS_AWARE


@pytest.mark.gpu_sample
def test_an_mpi_without_collectives_on_gpus_gets_only_messages(comm, folder, monkeypatch, capsys):
    if not gpus.HAS_AWARE_COLLECTIVES:
        pytest.skip("needs a CUDA-aware MPI")
    monkeypatch.setenv("HPCDIST_CUDA_AWARE", "messages,allgather")
    document = swept(comm, folder, collective="allreduce,allgather", algorithms=("ring",), path=("aware",))
    assert paths_of(document, "ring") == {"aware"}
    assert paths_of(document, "MPI_Allreduce") == {"staged"}
    assert paths_of(document, "MPI_Allgather") == {"staged", "aware"}
    assert comm.rank or "MPI_Allreduce is only measured through host memory" in capsys.readouterr().out
    with hpcdist.plan(comm, gpus.put(np.ones(8, np.float32)), algorithm="mpi") as plan:
        assert plan.algorithm != "mpi"
        assert "this MPI's allreduce cannot take device memory" in plan.why


@pytest.mark.gpu_sample
@pytest.mark.ranks(4, 6)
def test_the_default_path_between_nodes_is_measured_beside_the_forced_one(comm, folder, monkeypatch):
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=2")
    between = "aware" if gpus.IS_AWARE else "staged"
    document = swept(comm, folder, algorithms=MAIN[:1], path=("auto", between), library=False)
    assert Counter((row["path"], row["node_path"]) for row in document["results"]) == {
        (between, "peer"): 2,
        (between, None): 2,
    }


@pytest.mark.gpu_sample
def test_the_results_name_the_versions_and_each_ranks_gpu(comm, folder):
    devices = swept(comm, folder, algorithms=("ring",), library=False)["machine"]["devices"]
    assert [gpu["address"] for gpu in devices["ranks"]] == comm.allgather(gpus.GPU.identity)
    assert {"driver_api", "cuda", "cupy", *["nccl"] * bool(nccl.bindings())} <= set(devices["versions"])


@pytest.mark.parametrize("per_node", sorted({1, 2, SIZE}))
@pytest.mark.parametrize("collective", [*WITH_PHASES, "bcast", "reduce"])
def test_tuning_knows_what_auto_takes(comm, monkeypatch, collective, per_node):
    monkeypatch.setenv("HPCDIST_TOPOLOGY", f"node={per_node}")
    nodes = -(-SIZE // per_node)
    for nbytes in (64 * SIZE, SIZE << 16):
        with hpcdist.plan(comm, gpus.GPU.empty(nbytes // 4, np.float32), collective=collective) as plan:
            links = tune.Links(transport_of(comm).nics, transport_of(comm).link_rate)
            usual = tune.usual_algorithm(collective, SIZE, nodes, nbytes, plan.path, links)
            assert plan.algorithm.split(":")[0] == usual
