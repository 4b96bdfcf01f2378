"""The doctor's GPU checks: the probe process on host memory, and the evaluation of devices."""

import pytest
from support.probe_memory import HOST

from hpcdist.device import cuda_aware
from hpcdist.device.driver import Devices
from hpcdist.mpi import library as loaded
from hpcdist.tools.doctor import (
    aware,
    gpu,
)
from hpcdist.tools.doctor.aware import Verdict
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN
from hpcdist.tools.doctor.job import RankPlacement

# An unreadable address stands in for a device pointer.
WILD = """
from mpi4py import MPI
def make(n): return MPI.buffer.fromaddress(4096, n)
empty = make
def ready(): pass
def right(x): return True
"""


def test_probe_succeeds_on_host_memory():
    assert aware.run(HOST) == Verdict(True, "messages of 8 B to 16 MiB arrived intact")


def test_probe_crash_means_mpi_is_not_cuda_aware():
    verdict = aware.run(WILD)
    assert verdict.aware is False
    assert "SIG" in verdict.how or "exited" in verdict.how


def test_probe_data_corruption_means_mpi_is_not_cuda_aware():
    verdict = aware.run(HOST + "def right(x): return any(x is sent for sent, _ in pairs)")
    assert verdict == Verdict(False, "the received data was corrupted")


def test_probe_that_exits_before_sending_is_inconclusive():
    verdict = aware.run("raise SystemExit('there is no device')")
    assert verdict.aware is None
    assert "there is no device" in verdict.how


def test_python_error_after_sending_does_not_blame_mpi():
    verdict = aware.run(HOST + "def right(x): return any(x is sent for sent, _ in pairs) or 1 / 0")
    assert verdict == Verdict(None, "failed outside MPI: ZeroDivisionError: division by zero")


@pytest.mark.parametrize(
    ("code", "output", "is_aware"),
    [(139, "ready ready moved moved", True), (139, "ready ready moved", False), (137, "ready ready", None)],
    ids=["the launcher crashes at the end", "a rank crashes", "a rank is killed"],
)
def test_only_a_crash_in_a_transfer_counts_against_mpi(code, output, is_aware):
    assert aware.interpret(code, output, "").aware is is_aware


CRASHES_IN_REDUCE = """
import os, sys
def ready():
    if globals().get("name") == "reduce": os.abort()
"""


def test_each_collective_is_probed_although_another_crashes():
    works = aware.run_collectives(HOST + CRASHES_IN_REDUCE, cuda_aware.COLLECTIVES)
    assert works == {name: name != "reduce" for name in cuda_aware.COLLECTIVES}
    assert aware.judge_collectives(works).found == "device memory fails in reduce"


def test_collectives_stay_unknown_if_the_probe_cannot_run():
    assert aware.run_collectives("raise SystemExit('there is no device')", ["allreduce"]) == {}
    assert aware.judge_collectives({}).found.startswith("unknown")


def test_a_collective_that_failed_its_probe_is_not_used_under_any_setting(tmp_path):
    home = {"XDG_CACHE_HOME": str(tmp_path)}
    cuda_aware.remember("", home, True)
    cuda_aware.remember("", home, False, "allreduce")
    for setting, answers in (("", [True, False, None]), ("1", [True, False, True]), ("messages", [True, False, False])):
        environment = home | {"HPCDIST_CUDA_AWARE": setting}
        assert [cuda_aware.known("", environment, call).aware for call in ("messages", "allreduce", "bcast")] == answers


def test_a_verdict_holds_under_every_launcher_and_for_no_other_software(tmp_path):
    library = tmp_path / "lib/libmpi.so"
    for file in (library, tmp_path / "lib/libucp.so.0", tmp_path / "ucx/libucp.so.0", tmp_path / ".openmpi/x"):
        file.parent.mkdir(exist_ok=True)
        file.touch()
    home = {"HOME": str(tmp_path)}
    cuda_aware.remember(str(library), home, True)
    launched = {"OMPI_MCA_btl": "^ofi", "OMPI_MCA_btl_sm_backing_directory": "/a", "LD_LIBRARY_PATH": f"{tmp_path}/lib"}
    assert cuda_aware.verdict(str(library), home | launched) is True
    others = {
        "MVP_ENABLE_GPU": "0",
        "OMPI_MCA_coll": "^cuda",
        "LD_PRELOAD": "gtl.so",
        "LD_LIBRARY_PATH": f"{tmp_path}/ucx",
    }
    for name, value in others.items():
        assert cuda_aware.verdict(str(library), home | {name: value}) is None
    (tmp_path / ".openmpi/mca-params.conf").write_text("# a comment\nopal_cuda_support = 0\n")
    assert cuda_aware.verdict(str(library), home) is None


def test_cached_verdict_holds_across_job_steps_and_stores_no_token(tmp_path):
    home = {"XDG_CACHE_HOME": str(tmp_path), "FI_PROVIDER": "cxi"}
    cache = cuda_aware.cache_file(home)
    cache.parent.mkdir(exist_ok=True)
    cache.write_text('{"libmpi.so 1 FI_CXI_COLL_MCAST_TOKEN=old-secret": true}')
    cuda_aware.remember("", {**home, "FI_CXI_COLL_MCAST_TOKEN": "secret", "UCX_NET_DEVICES": "mlx5_0:1"}, True)
    assert "secret" not in cache.read_text()
    assert cuda_aware.verdict("", {**home, "FI_CXI_COLL_MCAST_TOKEN": "other", "UCX_NET_DEVICES": "mlx5_1:1"}) is True
    assert cuda_aware.verdict("", {**home, "FI_PROVIDER": "tcp"}) is None


def test_probe_environment_keeps_transport_settings_and_drops_launcher_variables():
    environment = {"OMPI_COMM_WORLD_RANK": "3", "SLURM_PROCID": "3", "PMI_FD": "7", "OMPI_MCA_pml": "ucx", "HOME": "/h"}
    assert aware.singleton_environment(environment) == {"OMPI_MCA_pml": "ucx", "HOME": "/h"}


def test_probe_result_overrides_claimed_cuda_support():
    assert aware.judge({"MPIX_Query_cuda_support": True}, Verdict(False, "crashed")).level == FAIL
    assert aware.judge({}, Verdict(False, "crashed")).level == WARN
    assert aware.judge({"MPIX_Query_cuda_support": False}, Verdict(True, "cached")).level == OK
    assert aware.judge({}, Verdict(None, "did not end")).level == WARN
    assert aware.judge({"MPIX_Query_cuda_support": True}, None).level == SKIP


def test_cuda_support_claims_are_listed_by_source():
    said = aware.claims(loaded.libraries()[0], {"MPICH_GPU_SUPPORT_ENABLED": "0"})
    assert said["MPICH_GPU_SUPPORT_ENABLED"] is False
    assert set(said) <= {"MPICH_GPU_SUPPORT_ENABLED", "MPIX_Query_cuda_support", "mpi_memory_alloc_kinds"}


FOUR = tuple(f"0000:0{i}:00.0" for i in range(4))
ALL_PEERS = frozenset((i, j) for i in range(4) for j in range(4) if i != j)


def test_one_gpu_per_rank_is_ok():
    found = gpu.judge_gpu_assignment(RankPlacement((0,) * 4, ("n1",) * 4), [Devices(FOUR)] * 4)
    assert found.level == OK
    assert gpu.judge_gpu_assignment(RankPlacement((0, 1), ("n1", "n2")), [Devices(FOUR[:1])] * 2).level == OK


def test_ranks_that_each_select_their_first_visible_gpu_do_not_share_one():
    rotated = [Devices(FOUR[rank:] + FOUR[:rank], selected=0) for rank in range(4)]
    assert gpu.judge_gpu_assignment(RankPlacement((0,) * 4, ("n1",) * 4), rotated).level == OK


def test_shared_gpu_and_rank_without_a_gpu_are_reported():
    found = gpu.judge_gpu_assignment(RankPlacement((0,) * 3, ("n1",) * 3), [Devices(FOUR[:2])] * 3)
    assert (found.level, found.found) == (FAIL, "GPUs shared by ranks: n1 0000:00:00.0: ranks 0, 2")
    found = gpu.judge_gpu_assignment(RankPlacement((0,) * 2, ("n1",) * 2), [Devices(FOUR), Devices(())])
    assert (found.level, found.found) == (FAIL, "no GPU is visible to rank 1")


def test_ranks_without_peer_access_warn():
    places = RankPlacement((0,) * 2, ("n1",) * 2)
    found = gpu.judge_peers(places, [Devices(FOUR[:1]), Devices(FOUR[1:2])])
    assert found.level == WARN
    assert "--gpu-bind=none" in found.todo
    assert gpu.judge_peers(places, [Devices(FOUR, ALL_PEERS)] * 2).level == OK
    partial = gpu.judge_peers(places, [Devices(FOUR, ALL_PEERS), Devices(FOUR)])
    assert "12 of 24 pairs" in partial.found
    assert isinstance(partial, gpu.MissingPeerAccess)
    assert not isinstance(found, gpu.MissingPeerAccess)


def test_allocators_that_break_ipc_are_found():
    bad = {"PYTORCH_CUDA_ALLOC_CONF": "max_split_size_mb:64,expandable_segments:True"}
    assert gpu.judge_allocators([gpu.unshareable(bad)]).level == WARN
    assert gpu.unshareable({"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:False"}) == []
    assert gpu.judge_allocators([[]]).level == OK
