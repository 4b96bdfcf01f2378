"""Unit tests of the doctor: how observations are evaluated, and the probes that run in a single process."""

import errno
import os
import threading
import time
from itertools import combinations
from pathlib import Path

import pytest

from hpcdist.device import cuda_aware
from hpcdist.device.driver import Devices
from hpcdist.doctor import (
    aware,
    cores,
    gpu,
    hdf5,
    launch,
    library,
    memory,
    mounts,
    network,
    shared_files,
    start,
    storage,
)
from hpcdist.doctor.aware import Verdict
from hpcdist.doctor.cores import RankCpuInfo
from hpcdist.doctor.finding import FAIL, OK, SKIP, WARN, WIDTH, Finding, listing, summary
from hpcdist.doctor.job import CheckWatchdog, RankPlacement
from hpcdist.doctor.memory import HostMemory
from hpcdist.doctor.mounts import Mount
from hpcdist.doctor.network import Link
from hpcdist.kernels.extension import REBUILD, Loaded
from hpcdist.mpi import launcher
from hpcdist.mpi import library as loaded
from hpcdist.mpi.cvars import text_of, value_of

EXT4 = Mount("ext4", "/")


# --- the report ---


def test_ok_finding_is_one_line_and_a_warning_adds_reason_and_advice():
    assert str(Finding(OK, "cores", "4 per host")) == "ok    cores            4 per host"
    text = str(Finding(WARN, "fault tolerance", "none", "it matters", "do this"))
    assert text.splitlines() == [
        "warn  fault tolerance  none",
        "                       why  it matters",
        "                       do   do this",
    ]


def test_long_lines_wrap_with_a_hanging_indent_and_paths_stay_unbroken():
    path = "/scratch/" + "x" * 120
    lines = str(Finding(FAIL, "shared", f"{'word ' * 40}{path}", "because " * 40)).splitlines()
    assert all(len(line) <= WIDTH or path in line for line in lines)
    assert any(line.strip() == path for line in lines)
    assert {len(line) - len(line.lstrip()) for line in lines[1:]} == {23, 28}


def test_unknown_level_is_rejected():
    with pytest.raises(ValueError, match="level must be one of ok, warn, fail, skip, got 'bad'"):
        Finding("bad", "cores", "4")


def test_the_summary_counts_levels():
    findings = [Finding(level, "x", "y") for level in (OK, OK, WARN, FAIL, SKIP)]
    assert summary(findings) == "5 findings: 2 ok, 1 with warnings, 1 failed, 1 skipped"


def test_long_listings_are_truncated_with_a_count():
    assert listing(["a", "b", "a"]) == "a, b"
    assert listing(range(100), most=2) == "0, 1 and 98 more"


SRUN = launcher.started({"SLURM_STEP_NUM_TASKS": "4"})


# --- hosts ---


def test_hosts_with_the_same_name_are_distinguished():
    places = RankPlacement((0, 0, 1, 2), ("a", "a", "b", "a"))
    assert places.names == ["a#0", "b", "a#2"]
    assert places.heads == [0, 2, 3]
    assert places.by_host(["w", "x", "y", "z"]) == {"a#0": "w", "b": "y", "a#2": "z"}


# --- the launcher ---


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, None),
        ({"SLURM_STEP_NUM_TASKS": "4"}, ("srun", 4)),
        ({"OMPI_COMM_WORLD_SIZE": "8", "SLURM_STEP_NUM_TASKS": "2"}, ("Open MPI's mpirun", 8)),  # via srun
    ],
)
def test_process_count_comes_from_the_innermost_launcher(environment, expected):
    said = launcher.started(environment)
    assert (said and said[:2]) == expected


@pytest.mark.parametrize(
    ("environment", "first"),
    [
        ({}, True),
        ({"PMI_RANK": "0", "SLURM_PROCID": "3"}, True),
        ({"PMI_RANK": "1", "SLURM_PROCID": "0"}, False),
        ({"SLURM_PROCID": "1"}, False),
    ],
)
def test_only_the_first_launched_process_reports(environment, first):
    assert start.is_first(environment) is first


def test_mpich_under_pmix_warns_before_initialization():
    found = start.launcher_mismatch_warning({"PMIX_RANK": "0", "OMPI_COMM_WORLD_SIZE": "2"}, "MPICH Version: 5.0.2")
    assert found.level == WARN
    assert "Open MPI's mpirun" in found.found
    assert "srun --mpi=pmi2" in found.todo
    assert start.launcher_mismatch_warning({"PMIX_RANK": "0"}, "Open MPI v5.0.11") is None
    assert start.launcher_mismatch_warning({"PMI_RANK": "0"}, "MPICH Version: 5.0.2") is None


def test_world_smaller_than_the_launched_process_count_fails():
    found = launch.judge_size(2, 1, SRUN)
    assert found.level == FAIL
    assert "started 4 processes, but this world has 2 ranks" in found.found
    assert launch.judge_size(4, 2, SRUN) == Finding(OK, "launcher", "4 ranks on 2 hosts, started by srun")
    assert launch.judge_size(1, 1, None).level == SKIP


def test_two_mpi_libraries_in_one_process_are_a_failure():
    found = launch.judge_libraries([["/a/libmpi.so.40"], ["/a/libmpi.so.40", "/b/libmpi.so.12"]])
    assert found.level == FAIL
    assert "rank 1 loaded more than one MPI library: /a/libmpi.so.40, /b/libmpi.so.12" in found.found
    assert launch.judge_libraries([["/a/libmpi.so.40"]] * 2).level == OK


@pytest.mark.parametrize(
    ("path", "is_library"),
    [
        ("/usr/lib/libmpi.so.40.30.7", True),
        ("/opt/cray/libmpi_gnu_123.so.12.0.0", True),
        ("/usr/lib/libmpich.so.12", True),
        ("/usr/lib/libmpi_mpifh.so.40", False),
        ("/usr/lib/libmpi_cxx.so.40", False),
        ("/opt/cray/libmpi_gtl_cuda.so.0", False),
    ],
)
def test_mpi_libraries_are_recognized_by_file_name(path, is_library):
    assert bool(loaded.LIBMPI.search(path)) is is_library


def test_version_mismatch_lists_the_ranks():
    same, other = {"python": "3.11", "MPI": "a"}, {"python": "3.12", "MPI": "a"}
    found = launch.judge_versions([same, same, other])
    assert found.level == FAIL
    assert found.found == "python: 3.11 on ranks 0-1, 3.12 on rank 2"
    assert launch.judge_versions([same, same]).level == OK


# --- the library ---


def test_loaded_library_can_be_queried_through_the_mpi_tool_interface():
    yielding, polls = map(value_of, ("mpi_yield_when_idle", "MPIR_CVAR_POLLS_BEFORE_YIELD"))
    assert (yielding is None) != (polls is None)  # Open MPI has one of them, MPICH the other
    assert value_of("there_is_no_such_variable") is None
    assert text_of("there_is_no_such_variable") is None
    path = loaded.libraries()[0]
    assert loaded.query(path, "MPIX_There_is_no_such_function") is None
    assert loaded.query("/there/is/no/libmpi.so", "MPIX_Query_cuda_support") is None


def test_thread_level_below_multiple_warns_only_if_the_watchdog_needs_it():
    multiple, serialized, single = 3, 2, 0
    levels = dict(zip((single, 1, serialized, multiple), library.LEVELS, strict=True))
    assert library.judge_threads(levels[multiple], {"HPCDIST_TIMEOUT_ACTION": "abort"}).level == OK
    assert library.judge_threads(levels[serialized], {}).level == OK
    found = library.judge_threads(levels[serialized], {"HPCDIST_TIMEOUT_ACTION": "abort"})
    assert (found.level, found.found) == (WARN, "MPI_THREAD_SERIALIZED")
    assert "watchdog" in found.why


@pytest.mark.parametrize(
    ("engine", "switch", "level", "advice"),
    [
        (Loaded(object()), "", OK, ""),
        (Loaded(None), "0", WARN, "unset HPCDIST_COMPILED"),
        (Loaded(None), "", WARN, REBUILD),
        (Loaded(None, "there is no compiled code"), "1", FAIL, "correct this, or unset HPCDIST_COMPILED"),
    ],
)
def test_uncompiled_executor_warns(monkeypatch, engine, switch, level, advice):
    monkeypatch.setenv("HPCDIST_COMPILED", switch)
    found = library.judge_executor(engine)
    assert (found.level, found.todo) == (level, advice)


@pytest.mark.parametrize(
    ("revoke", "enabled", "launcher", "level", "words"),
    [
        (False, None, None, WARN, "no MPI_Comm_revoke"),
        (True, 0, ["mpirun"], WARN, "but disabled"),
        (True, 1, ["mpirun", "-n", "2"], WARN, "without --with-ft mpirun aborts"),
        (True, 1, ["mpirun", "--with-ft", "ulfm"], WARN, "surviving ranks can hang"),
        (True, 1, ["mpirun", "--with-ft", "ulfm", "--mca", "mpi_add_procs_cutoff", "9"], OK, "ULFM is enabled"),
        (True, 1, None, OK, "ULFM is enabled"),  # mpirun is on another host
        (True, None, ["mpiexec"], WARN, "its launcher aborts the job"),
        (True, None, ["mpiexec", "-disable-auto-cleanup"], OK, "ULFM is enabled"),
    ],
)
def test_ulfm_needs_library_support_enabling_and_launcher_flags(revoke, enabled, launcher, level, words):
    found = library.judge_tolerance("Open MPI", revoke, enabled, launcher)
    assert found.level == level
    assert words in found.found
    assert bool(found.todo) is (level == WARN)


# --- cores and memory ---


def host(*shares):
    return {"n1": dict(enumerate(shares))}


def test_one_core_per_rank_is_ok():
    assert [found.level for found in cores.judge(host(RankCpuInfo(frozenset({0})), RankCpuInfo(frozenset({1}))))] == [
        OK
    ]


def test_oversubscription_fails_if_ranks_spin_and_warns_if_they_yield():
    two = frozenset({0, 1})
    (spin,) = cores.judge(host(*[RankCpuInfo(two, installed=64)] * 3))
    assert (spin.level, spin.found) == (FAIL, "oversubscribed. n1: 3 ranks on 2 cores (of its 64)")
    assert "let ranks yield" in spin.todo
    (wait,) = cores.judge(host(*[RankCpuInfo(two, yields=True)] * 3))
    assert (wait.level, wait.found) == (WARN, "oversubscribed. n1: 3 ranks on 2 cores")


@pytest.mark.parametrize("device", ["ch3:nemesis", "ch4:ofi"])
def test_advice_for_mpich_depends_on_its_device(monkeypatch, device):
    monkeypatch.setattr(cores.MPI, "Get_library_version", lambda: f"MPICH Version: 4.3.0\nMPICH Device: {device}")
    (spin,) = cores.judge(host(*[RankCpuInfo(frozenset({0, 1}))] * 3))
    assert "MPIR_CVAR_POLLS_BEFORE_YIELD=1" in spin.todo
    assert ("ignores it" in spin.todo) == device.startswith("ch4")


def test_ranks_bound_to_the_same_core_are_named():
    (found,) = cores.judge(
        host(RankCpuInfo(frozenset({5})), RankCpuInfo(frozenset({5})), RankCpuInfo(frozenset({6, 7})))
    )
    assert found.level == FAIL
    assert "n1: ranks 0-1 may use only 1 core (5)" in found.found
    assert "--cpu-bind" in found.todo


def test_more_threads_than_cores_warns():
    four = frozenset(range(4))
    (found,) = cores.judge(host(RankCpuInfo(four, threads=4), RankCpuInfo(four, threads=4)))
    assert (found.level, found.found) == (WARN, "n1: 8 threads from 2 ranks on 4 cores")
    assert "OMP_NUM_THREADS" in found.todo


def test_cpu_quota_below_the_rank_count_warns():
    (found,) = cores.judge(host(*[RankCpuInfo(frozenset(range(4)), quota=1.5)] * 2))
    assert (found.level, found.found) == (WARN, "n1: CPU quota of 1.5 cores for 2 ranks")


def test_small_or_missing_shared_memory_is_reported():
    found = memory.judge_shm({"n1": HostMemory(64 << 20, 1), "n2": HostMemory(8 << 30, 1)}, {"n1": 8, "n2": 8})
    assert (found.level, found.found) == (WARN, "n1: 64 MiB for 8 ranks")
    assert memory.judge_shm({"n1": HostMemory(None, 1)}, {"n1": 2}).level == FAIL
    assert memory.judge_shm({"n1": HostMemory(8 << 30, 1)}, {"n1": 2}).level == OK


def test_low_memlock_limit_warns_only_with_infiniband():
    gib = 1 << 30
    assert memory.judge_locked({"n1": HostMemory(0, gib, (), 65536)}).level == SKIP
    found = memory.judge_locked({"n1": HostMemory(0, gib, ("mlx5_0",), 65536)})
    assert (found.level, found.found) == (WARN, "low memlock limit on n1: 64 KiB")
    assert memory.judge_locked({"n1": HostMemory(0, gib, ("mlx5_0",), None)}).level == OK


# --- HDF5 ---


def test_an_h5py_with_another_mpi_or_another_version_fails():
    one = {"version": "HDF5 2", "parallel": False, "libraries": ["/a/libmpi.so.40"]}
    assert hdf5.judge_version([one, one]).level == OK
    found = hdf5.judge_version([one, {**one, "libraries": ["/a/libmpi.so.40", "/b/libmpi.so.40"]}])
    assert found.level == FAIL
    assert found.found.startswith("rank 1: more than one MPI library is loaded with h5py")
    assert hdf5.judge_version([one, {**one, "version": "HDF5 1"}]).level == FAIL


def test_inconsistent_or_invalid_hdf5_locking_variable_warns():
    assert hdf5.judge_locking([None, None]).level == OK
    assert hdf5.judge_locking(["FALSE", "FALSE"]).level == OK
    assert hdf5.judge_locking([None, "FALSE"]).level == WARN
    assert hdf5.judge_locking(["no", "no"]).level == WARN


# --- GPUs: the probe process on host memory, and the evaluation of device lists ---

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


# --- storage ---

TABLE = r"""22 1 0:1 / / rw - ext4 /dev/vda rw
30 22 0:9 / /scratch rw - lustre mds@tcp:/scratch rw,localflock,lazystatfs
31 22 0:9 / /home rw - nfs4 server:/home rw,vers=4.2,local_lock=none
32 22 0:9 / /my\040disk rw - xfs /dev/sdb rw
33 22 0:9 / /scratch rw - lustre mds@tcp:/scratch rw,flock
"""


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/scratch/me/run", "lustre at /scratch (flock)"),  # a later mount hides an earlier one
        ("/scratch2", "ext4 at /"),
        ("/home", "nfs4 at /home"),
        ("/my disk/x", "xfs at /my disk"),
    ],
)
def test_the_mount_of_a_path_is_the_innermost(path, expected):
    assert str(mounts.mount_of(Path(path), TABLE)) == expected


def test_the_mount_of_proc_is_proc():
    assert mounts.mount_of(Path("/proc/self")).kind == "proc"


def test_a_host_that_does_not_see_the_directory_is_named():
    kinds = {"n1": EXT4, "n2": Mount("tmpfs", "/tmp")}
    found = storage.judge_shared({"n1": 0.0, "n2": None}, kinds)
    assert found.level == FAIL
    assert "n2 did not see" in found.found
    assert "tmpfs at /tmp" in found.found
    assert storage.judge_shared({"n1": 0.0, "n2": 0.1}, kinds).level == OK
    assert storage.judge_shared({"n1": 0.0, "n2": 3.0}, kinds).level == WARN
    assert storage.judge_shared({"n1": 0.0}, kinds).level == SKIP


def test_file_visibility_delay_is_measured(tmp_path):
    late = threading.Timer(0.2, (tmp_path / "late").write_text, ["here"])
    late.start()
    assert storage.delay(tmp_path / "late") > 0.05
    assert storage.delay(tmp_path / "never", patience=0.1) is None


def test_low_disk_space_and_in_memory_file_systems_warn():
    assert storage.judge_space(1 << 20, 1 << 40, -1).level == WARN
    assert storage.judge_space(1 << 40, 1 << 41, 10).level == WARN
    assert storage.judge_space(1 << 40, 1 << 41, -1).level == OK
    assert storage.judge_mounts(Path("/x"), {"n1": EXT4, "n2": Mount("tmpfs", "/x")}).level == WARN


def seen_while(write, path):
    """Return a reader's observations while `write` replaces the file in another thread."""
    path.write_text("0\n" * shared_files.LINES)
    writer = threading.Thread(target=write, args=[path])
    writer.start()
    seen = shared_files.read_often(path, patience=1.0)
    writer.join()
    return seen


def test_renames_on_this_file_system_are_atomic(tmp_path):
    seen = seen_while(shared_files.replace_often, tmp_path / "file")
    assert seen.last
    assert shared_files.judge_renames({"rank 1": seen}).level == OK


def write_over(path):
    for version in range(1, shared_files.VERSIONS):
        path.write_text("")
        time.sleep(0.01)
        path.write_text(f"{version}\n" * shared_files.LINES)


def remove_and_write(path):
    for version in range(1, shared_files.VERSIONS):
        path.unlink()
        time.sleep(0.01)
        path.write_text(f"{version}\n" * shared_files.LINES)


@pytest.mark.parametrize("write", [write_over, remove_and_write])
def test_non_atomic_replacement_is_detected(write, tmp_path):
    seen = seen_while(write, tmp_path / "file")
    assert seen.torn or seen.missing
    assert shared_files.judge_renames({"rank 1": seen}).level == FAIL


def test_reader_that_only_sees_the_old_file_warns(tmp_path):
    (tmp_path / "file").write_text("0\n" * shared_files.LINES)
    assert (
        shared_files.judge_renames({"rank 1": shared_files.read_often(tmp_path / "file", patience=0.0)}).level == WARN
    )


def test_a_lock_that_is_held_is_refused(tmp_path):
    with shared_files.ExitStack() as held:
        descriptor = held.enter_context(shared_files.opened(tmp_path / "flock", os.O_RDWR | os.O_CREAT))
        assert shared_files.fence.acquired(descriptor, tmp_path)
        assert shared_files.attempts(tmp_path)["flock"] == shared_files.REFUSED
    assert shared_files.attempts(tmp_path)["flock"] == shared_files.GRANTED


@pytest.mark.parametrize(
    ("taken", "other", "level"),
    [
        (shared_files.GRANTED, shared_files.REFUSED, OK),
        (shared_files.GRANTED, shared_files.GRANTED, FAIL),
        (os.strerror(errno.ENOLCK), shared_files.REFUSED, FAIL),
        (shared_files.GRANTED, os.strerror(errno.ENOSYS), FAIL),
    ],
)
def test_file_locking_verdicts(taken, other, level):
    found = shared_files.judge_lock(
        "flock", taken, {"rank 2 on n2": other}, {"n1": Mount("lustre", "/s", ("localflock",))}
    )
    assert found.level == level
    if level == FAIL:
        assert "localflock" in found.found
        assert "-o flock" in found.todo
        assert "HDF5_USE_FILE_LOCKING=FALSE" in found.todo
        posix = shared_files.judge_lock("fcntl locks", taken, {"rank 2 on n2": other}, {"n1": EXT4})
        assert posix.level == WARN


# --- the network ---


@pytest.mark.parametrize("count", range(2, 18))
def test_tournament_has_every_pair_once_and_no_host_twice_per_round(count):
    games = network.tournament(count)
    assert sorted(pair for pairs in games for pair in pairs) == list(combinations(range(count), 2))
    assert all(len(set(sum(pairs, ()))) == 2 * len(pairs) for pairs in games)
    assert len(games) == count - 1 + count % 2


@pytest.mark.parametrize("count", [17, 18, 101])
def test_large_clusters_measure_a_ring_and_random_pairs(count):
    games, words = network.plan(count)
    assert len(games) == 15
    assert "random" in words
    assert all(len(set(sum(pairs, ()))) == 2 * len(pairs) for pairs in games)
    neighbours = {frozenset((i, (i + 1) % count)) for i in range(count)}
    assert neighbours <= {frozenset(pair) for pairs in games for pair in pairs}
    assert network.plan(count) == (games, words)  # the same on all ranks


def test_partner_relation_is_symmetric():
    assert [network.partner(((0, 3), (1, 2)), player) for player in range(5)] == [3, 2, 1, 0, None]


def links(hosts, slow=(), rate=1e9):
    """Return all links between `hosts`. Hosts or pairs listed in `slow` get a tenth of the bandwidth."""
    pairs = combinations(hosts, 2)
    return {pair: Link(1e-6, rate / 10 if set(pair) & set(slow) or pair in slow else rate) for pair in pairs}


@pytest.mark.parametrize("count", [3, 4, 8])
def test_a_slow_host_is_named_and_the_others_are_not(count):
    hosts = [f"n{i}" for i in range(count)]
    first, *found = network.judge_between(links(hosts, ["n1"]), "all pairs")
    assert first.level == OK
    assert [(each.level, each.name) for each in found] == [(WARN, "slow host")]
    assert found[0].found.startswith("n1: 100 MB/s to 100 MB/s on all of its")
    assert "--exclude=n1" in found[0].todo


def test_slow_link_between_healthy_hosts_is_reported():
    _, found = network.judge_between(links(["a", "b", "c", "d"], [("a", "c")]), "all pairs")
    assert (found.level, found.name) == (WARN, "slow links")
    assert found.found.startswith("a-c (1 us, 100 MB/s), others have 1 GB/s")


def test_equally_fast_links_are_ok():
    assert [each.level for each in network.judge_between(links(["a", "b", "c"]), "all pairs")] == [OK]
    assert [each.level for each in network.judge_between(links(["a", "b"]), "all pairs")] == [OK]


def test_host_with_slow_intra_node_transfers_is_reported():
    inside = {"a": Link(1e-6, 8e9), "b": Link(1e-6, 8e9), "c": Link(1e-6, 1e9)}
    found = network.judge_inside(inside)
    assert found.level == WARN
    assert "c (1 us, 1 GB/s)" in found.found
    assert network.judge_inside({}).level == SKIP


# --- timeouts ---


def test_hung_check_is_reported_with_its_current_step(capsys):
    events = []
    ended = threading.Event()
    limit = CheckWatchdog(0.2, events.append, lambda: (events.append("end"), ended.set()))
    limit.who = "rank 7 on n3"
    with limit.on("storage"), limit.busy("take locks"):
        assert ended.wait(20)
    assert events == ["storage", "end"]
    assert "rank 7 on n3 timed out in step: take locks (check: storage)" in capsys.readouterr().err


def test_rank_that_only_waits_for_others_times_out_silently(capsys):
    ended = threading.Event()
    limit = CheckWatchdog(0.2, lambda check: None, ended.set)
    with limit.on("storage"):
        assert ended.wait(20)
    assert capsys.readouterr().err == ""


def test_watchdog_ignores_checks_that_finish_in_time():
    events = []
    limit = CheckWatchdog(0.3, events.append, lambda: events.append("end"))
    for _ in range(4):
        with limit.on("storage"):
            time.sleep(0.15)
    time.sleep(0.5)
    assert events == []
