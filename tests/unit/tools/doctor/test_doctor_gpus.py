"""The doctor's GPU checks: the probe process on host memory, and the evaluation of devices."""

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
    assert aware.run(aware.HOST) == Verdict(True, "messages of 8 B to 16 MiB arrived intact")


def test_probe_crash_means_mpi_is_not_cuda_aware():
    verdict = aware.run(WILD)
    assert verdict.aware is False
    assert "SIG" in verdict.how or "exited" in verdict.how


def test_probe_data_corruption_means_mpi_is_not_cuda_aware():
    verdict = aware.run(aware.HOST + "def right(x): return any(x is sent for sent, _ in pairs)")
    assert verdict == Verdict(False, "the received data was corrupted")


def test_probe_that_exits_before_sending_is_inconclusive():
    verdict = aware.run("raise SystemExit('there is no device')")
    assert verdict.aware is None
    assert "there is no device" in verdict.how


def test_python_error_after_sending_does_not_blame_mpi():
    verdict = aware.run(aware.HOST + "def right(x): return any(x is sent for sent, _ in pairs) or 1 / 0")
    assert verdict == Verdict(None, "failed outside MPI: ZeroDivisionError: division by zero")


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
