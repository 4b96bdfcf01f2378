"""The doctor's report and timeouts, and its checks of the launcher, the libraries, cores and memory."""

import threading
import time
from types import SimpleNamespace

import pytest
from support.waiting import eventually

from hpcdist.kernels.extension import REBUILD, Loaded
from hpcdist.mpi import library as loaded
from hpcdist.mpi.cvars import text_of, value_of
from hpcdist.tools.doctor import (
    cores,
    hdf5,
    launch,
    library,
    memory,
    start,
)
from hpcdist.tools.doctor.cores import RankCpuInfo
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN, WIDTH, Finding, listing, summary
from hpcdist.tools.doctor.job import CheckWatchdog, RankPlacement
from hpcdist.tools.doctor.memory import HostMemory
from hpcdist.util import launcher_variables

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


SRUN = launcher_variables.started({"SLURM_STEP_NUM_TASKS": "4"})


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
    said = launcher_variables.started(environment)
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
    assert (launcher_variables.world_rank(environment) == 0) is first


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
        *((f"/opt/cray/libmpi_{compiler}.so.12", True) for compiler in ("gnu", "nvidia", "amd", "intel", "aocc")),
        ("/opt/cray/libmpifort_gnu.so.12", False),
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
        (False, None, None, OK, "no MPI_Comm_revoke"),
        (True, 0, ["mpirun"], OK, "but disabled"),
        (True, 1, ["mpirun", "-n", "2"], WARN, "without --with-ft mpirun aborts"),
        (True, 1, ["mpirun", "--with-ft", "ulfm"], WARN, "surviving ranks can hang"),
        (True, 1, ["mpirun", "--with-ft", "ulfm", "--mca", "mpi_add_procs_cutoff", "9"], OK, "ULFM is enabled"),
        (True, 1, None, OK, "ULFM is enabled"),  # mpirun is on another host
        (True, None, ["mpiexec"], OK, "its launcher aborts the job"),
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


def test_hardware_threads_do_not_count_as_cores():
    cpus, physical = frozenset(range(4)), frozenset({0, 1})
    (found,) = cores.judge(host(*[RankCpuInfo(cpus, physical=physical)] * 4))
    assert (found.level, "4 ranks on 2 cores" in found.found) == (WARN, True)
    (found,) = cores.judge(host(RankCpuInfo(cpus, threads=4, physical=physical)))
    assert "4 threads from 1 rank on 2 cores" in found.found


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


def test_watchdog_ignores_checks_that_finish_in_time(monkeypatch):
    events, polls = [], []
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)

    def sleep(_):
        polls.append(threading.current_thread())
        time.sleep(0.001)

    def advance(seconds):
        clock.now += seconds
        polls.clear()
        eventually(lambda: events or polls.count(watcher) > 3)

    clock.sleep = sleep
    monkeypatch.setattr("hpcdist.tools.doctor.job.time", clock)
    others = set(threading.enumerate())
    limit = CheckWatchdog(3, events.append, lambda: events.append("end"))
    (watcher,) = set(threading.enumerate()) - others
    for _ in range(4):
        with limit.on("storage"):
            advance(2)
    advance(5)
    assert events == []
