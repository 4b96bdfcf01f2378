"""MPI library checks: version, thread level, transports and ULFM fault tolerance, and whether the C code works.

Successful ULFM calls do not show that a job survives a rank failure, because they also succeed without fault tolerance
as long as no rank dies. Without `--with-ft ulfm`, Open MPI 5 still revokes and shrinks communicators, but mpirun aborts
the job when a rank dies, even if OMPI_MCA_mpi_ft_enable is set.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

import psutil
from mpi4py import MPI

from hpcdist.kernels.extension import COST, ENGINE, SWITCH, Loaded, cause, load, remedy
from hpcdist.launch.launcher import maker
from hpcdist.mpi.cvars import value_of
from hpcdist.mpi.failures import can_revoke
from hpcdist.mpi.machine import library_name
from hpcdist.mpi.network import transport_settings
from hpcdist.tools.doctor.arithmetic import judge_sums, wrong_results
from hpcdist.tools.doctor.finding import FAIL, OK, WARN, Finding
from hpcdist.tools.doctor.job import Job

LEVELS = {
    MPI.THREAD_SINGLE: "SINGLE",
    MPI.THREAD_FUNNELED: "FUNNELED",
    MPI.THREAD_SERIALIZED: "SERIALIZED",
    MPI.THREAD_MULTIPLE: "MULTIPLE",
}


def check(job: Job) -> list[Finding]:
    """Check the MPI library's version, thread level, transports and fault tolerance. Collective over `job.comm`.

    Only rank 0 is queried about the library, on the assumption that all ranks use the same one.
    """
    thread, chosen = job.ask_rank_0("query the MPI library", lambda: (MPI.Query_thread(), transport_settings()))
    revoke, enabled, launcher = job.ask_rank_0(
        "revoke a test communicator", lambda: (can_revoke(), value_of("mpi_ft_enable"), launcher_command())
    )
    return [
        Finding(OK, "MPI", f"{library_name()}, standard {'.'.join(map(str, MPI.Get_version()))}"),
        judge_threads(thread, os.environ),
        judge_executor(load(ENGINE)),
        judge_sums(job.ask("check the sums of the C extensions", wrong_results)),
        judge_transports(chosen),
        judge_tolerance(maker(MPI.Get_library_version()), revoke, enabled, launcher),
    ]


def judge_executor(engine: Loaded) -> Finding:
    """Report whether collectives in host memory run in the C extension, given the result of loading it."""
    if engine.module is not None:
        return Finding(OK, "executor", "compiled (C extension)")
    if engine.error:
        return Finding(FAIL, "executor", "unusable", engine.error, f"correct this, or unset {SWITCH}")
    return Finding(WARN, "executor", "plain Python", f"{cause()}, so {COST}", remedy())


def judge_threads(level: int, environment: Mapping[str, str]) -> Finding:
    """Check the MPI thread support level, which hpcdist's watchdog and progress threads depend on."""
    name = LEVELS[level]
    if level >= MPI.THREAD_MULTIPLE:
        return Finding(OK, "threads", f"MPI_THREAD_{name}: any thread may call MPI")
    if environment.get("HPCDIST_TIMEOUT_ACTION") == "abort" or level < MPI.THREAD_FUNNELED:
        return Finding(
            WARN,
            "threads",
            f"MPI_THREAD_{name}",
            "the HPCDIST_TIMEOUT watchdog aborts a hung job by calling MPI_Abort from a background thread, which this "
            "thread level does not allow, so the abort may hang or crash",
            "use an MPI built for MPI_THREAD_MULTIPLE (Open MPI 5, MPICH 4 and Intel MPI are), and do not "
            "lower mpi4py.rc.thread_level",
        )
    return Finding(
        OK,
        "threads",
        f"MPI_THREAD_{name}: sufficient for hpcdist, but your own threads must not call MPI, and a started plan "
        "makes progress only during test() and wait()",
    )


def judge_transports(chosen: Mapping[str, str]) -> Finding:
    """Report the requested transport settings. The network check observes the transport in use."""
    if chosen:
        return Finding(OK, "transports", "requested: " + ", ".join(f"{name}={value}" for name, value in chosen.items()))
    return Finding(OK, "transports", "selected by the MPI library; see the network check below")


def launcher_command() -> Sequence[str] | None:
    """Return the command line of the ancestor mpirun process, or None if there is none on this host."""
    for parent in psutil.Process().parents():
        try:
            if parent.name() in ("mpirun", "mpiexec", "prterun", "mpiexec.hydra"):
                return parent.cmdline()
        except psutil.Error:
            continue
    return None


def judge_tolerance(library: str | None, revoke: bool, enabled: int | None, launcher: Sequence[str] | None) -> Finding:
    """Check that ULFM is supported by the library, enabled, and honored by the launcher.

    Args:
        library: Name of the MPI implementation, if known.
        revoke: Whether the library can revoke a communicator.
        enabled: Value of Open MPI's mpi_ft_enable, or None if the library has no such parameter.
        launcher: Command line of mpirun, or None if it is not visible from this host.
    """
    missing = _missing(library, revoke, enabled, launcher)
    if missing is None:
        return Finding(
            OK, "fault tolerance", "ULFM is enabled: communicators can be revoked and rank failures are reported"
        )
    found, todo = missing
    if not (revoke and enabled):  # the job has not asked for it
        return Finding(OK, "fault tolerance", f"{found}. Restarts do not need ULFM, only --survive does; {todo}")
    why = (
        "a rank failure aborts the whole job or hangs the surviving ranks, even though Shrink, Agree and Get_failed "
        "may succeed while all ranks are alive"
    )
    return Finding(WARN, "fault tolerance", found, why, f"{todo}; jobs that restart from checkpoints do not need ULFM")


def _missing(
    library: str | None, revoke: bool, enabled: int | None, launcher: Sequence[str] | None
) -> tuple[str, str] | None:
    """Return (problem, suggested fix), or None if the job can tolerate a rank failure."""
    if not revoke:
        return "no ULFM: this MPI has no MPI_Comm_revoke", "for ULFM use Open MPI 5, started by: mpirun --with-ft ulfm"
    flags = " ".join(launcher or ())
    if enabled is None:
        if "disable-auto-cleanup" in flags:
            return None
        return f"{library} can revoke communicators, but its launcher aborts the job when a rank dies", (
            "start with: mpiexec -disable-auto-cleanup"
        )
    if not enabled:
        return "ULFM is supported by this MPI but disabled", "to enable ULFM, start with: mpirun --with-ft ulfm"
    if launcher and "--with-ft" not in flags:
        return "mpi_ft_enable is set, but without --with-ft mpirun aborts the job when a rank dies", (
            "start with: mpirun --with-ft ulfm"
        )
    if launcher and "mpi_add_procs_cutoff" not in flags:  # see launch.launcher.SURVIVE
        return "surviving ranks can hang if a rank dies before all ranks on other hosts have sent it a message", (
            "start with: hpcdist run --survive, or mpirun --with-ft ulfm --mca mpi_add_procs_cutoff 1000000"
        )
    return None
