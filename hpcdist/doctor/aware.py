"""Does MPI take device memory, and how is that known? Never by trying it here: where it does not, it crashes.

A child process sends itself such memory by MPI, so that only the child crashes.
"""

from __future__ import annotations

import importlib.util
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from mpi4py import MPI

from hpcdist.device import cuda_aware, driver
from hpcdist.doctor.finding import FAIL, OK, SKIP, WARN, Finding
from hpcdist.doctor.job import Job
from hpcdist.mpi.library import libraries, query

NAME = "CUDA-aware MPI"


def check(job: Job) -> list[Finding]:
    """What rank 0's library says of itself, and what a child of the first rank on a host with a GPU finds out."""
    said = job.ask_rank_0("ask the MPI library about CUDA", lambda: claims(next(iter(libraries()), ""), os.environ))
    first = job.ask("look for GPUs", driver.likely).index(True)
    verdict = job.ask("send device memory in a child process", lambda: try_it() if job.rank == first else None)[first]
    return [judge(said, verdict)]


def claims(path: str, environment: Mapping[str, str]) -> dict[str, bool]:
    """Who says whether the library at `path` takes device memory -> what they say."""
    said: dict[str, bool] = {}
    built = query(path, "MPIX_Query_cuda_support")
    if built is not None:
        said["MPIX_Query_cuda_support"] = bool(built)
    if "MPICH_GPU_SUPPORT_ENABLED" in environment:
        said["MPICH_GPU_SUPPORT_ENABLED"] = environment["MPICH_GPU_SUPPORT_ENABLED"] == "1"
    kinds = MPI.COMM_WORLD.Get_info().get("mpi_memory_alloc_kinds") or ""
    if "cuda" in kinds:  # that it is not named says nothing: Open MPI names kinds only if asked for them
        said["mpi_memory_alloc_kinds"] = True
    return said


def try_it() -> Verdict | None:
    """The cached verdict for this library, driver and CuPy, or a new one; None without CuPy."""
    if importlib.util.find_spec("cupy") is None:
        return None
    path = next(iter(libraries()), "")
    known = cuda_aware.verdict(path, os.environ)
    if known is not None:
        return Verdict(known, "cached")
    verdict = run(DEVICE)
    if verdict.aware is not None:
        with suppress(OSError):  # then the next run probes again
            cuda_aware.remember(path, os.environ, verdict.aware)
    return verdict


def judge(said: Mapping[str, bool], verdict: Verdict | None) -> Finding:
    """What was tried counts more than what was said."""
    claimed = (
        ", ".join(f"{who} says {'yes' if what else 'no'}" for who, what in said.items()) or "the library does not say"
    )
    if verdict is None:
        return Finding(SKIP, NAME, f"not tried: there is no CuPy to make device memory with; {claimed}")
    if verdict.aware is None:
        return Finding(
            WARN,
            NAME,
            f"unknown: the child that should try it {verdict.how}; {claimed}",
            "a device buffer crashes an MPI that does not take it",
            "keep buffers in host memory until it is known",
        )
    found = f"{'yes' if verdict.aware else 'no'}, by a child process that sent device memory ({verdict.how}); {claimed}"
    if verdict.aware:
        return Finding(OK, NAME, found)
    promised = any(said.values())
    return Finding(
        FAIL if promised else WARN,
        NAME,
        found,
        "a device buffer crashes this MPI" + (", though it says that it takes one" if promised else ""),
        "copy to host memory before sending; or use an MPI built for CUDA (Open MPI: --with-cuda, or a UCX with CUDA; "
        "MPICH: --with-cuda; Cray: MPICH_GPU_SUPPORT_ENABLED=1 and its GTL library)",
    )


PATIENCE = 40.0  # seconds; a first use of CuPy takes several

# What a launcher tells its ranks. A child that kept it would take itself for one of them.
LAUNCHERS = ("OMPI_", "PMIX_", "PMI_", "PRTE_", "HYDRA_", "HYDI_", "MPI_LOCAL", "SLURM_", "PALS_", "FLUX_")
KEPT = ("OMPI_MCA_pml", "OMPI_MCA_btl", "OMPI_MCA_mtl", "OMPI_MCA_opal", "OMPI_MCA_accelerator", "OMPI_MCA_smsc")

# A child's memory: `make` fills n bytes with 7, `right` looks whether all are.
DEVICE = """
import cupy
def make(n): return cupy.full(n, 7, cupy.uint8)
def empty(n): return cupy.zeros(n, cupy.uint8)
def ready(): cupy.cuda.get_current_stream().synchronize()
def right(x): return bool((x == 7).all())
"""
HOST = """
import numpy
def make(n): return numpy.full(n, 7, numpy.uint8)
def empty(n): return numpy.zeros(n, numpy.uint8)
def ready(): pass
def right(x): return bool((x == 7).all())
"""

# Sizes on both sides of any eager limit, and one that is pipelined.
PROGRAM = """
{memory}
from mpi4py import MPI
if MPI.COMM_WORLD.size != 1:
    raise SystemExit("the child took itself for a rank of its parent's job")
print("ready", flush=True)
for n in (8, 1 << 16, 1 << 24):
    out, into = make(n), empty(n)
    ready()
    MPI.COMM_SELF.Sendrecv(out, 0, 0, into, 0, 0)
    if not right(into):
        print("wrong", flush=True)
        break
else:
    print("moved", flush=True)
"""


@dataclass(frozen=True)
class Verdict:
    """Whether the memory was moved by MPI, None if that is not known, and how it was seen."""

    aware: bool | None
    how: str


def run(memory: str) -> Verdict:
    """Start a child with this kind of memory, as a job of its own, and wait for it."""
    try:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM.format(memory=memory)],
            env=alone(os.environ),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=PATIENCE,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return Verdict(None, f"did not end within {PATIENCE:g} s")
    return interpret(done.returncode, done.stdout, done.stderr)


def alone(environment: Mapping[str, str]) -> dict[str, str]:
    """An environment in which an MPI program is a job of one rank, with the same transports."""
    return {
        name: value for name, value in environment.items() if name.startswith(KEPT) or not name.startswith(LAUNCHERS)
    }


def interpret(code: int, output: str, errors: str) -> Verdict:
    """What a child's end means: only what happens between "ready" and its last word tells of MPI."""
    words = output.split()
    if code == 0 and "moved" in words:
        return Verdict(True, "8 B to 16 MiB arrived")
    if "wrong" in words:
        return Verdict(False, "other bytes arrived")
    if "ready" in words and code:
        return Verdict(False, f"it {_end(code)}")
    last = (errors.strip().splitlines() or ["no message"])[-1]
    return Verdict(None, f"{_end(code)} before it came to send: {last}")


def _end(code: int) -> str:
    if code < 0:
        return f"was ended by {signal.Signals(-code).name}"
    return f"exited with {code}"
