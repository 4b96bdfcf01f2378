"""Determine the data paths on which a sweep can measure each algorithm.

A data path is the way a buffer's data reaches other ranks: from host memory (host), or from a GPU through pinned host
memory (staged), CUDA-aware MPI (aware) or CUDA IPC (peer).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.algorithms import ONE_KERNEL, SHARED, layered
from hpcdist.algorithms.table import family_of
from hpcdist.collectives import calls
from hpcdist.collectives.tuning.choice import NCCL
from hpcdist.device import Accelerator
from hpcdist.device.paths import AUTO, AWARE, HOST, PEER, STAGED
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.mpi.collective_errors import agree
from hpcdist.sweep.collectives import OF_NCCL
from hpcdist.sweep.record import of_library
from hpcdist.transport.mpi import transport_of


@dataclass(frozen=True)
class Paths:
    """The data paths that a sweep can use. A data path is how a buffer is sent, such as through CUDA-aware MPI.

    Attributes:
        taken: Maps each usable requested path to the path that a plan uses. The two differ for "auto".
        impossible: Maps each unusable requested path to the reason.
        not_shared: The reason why the `shared` algorithm cannot be used on other paths than peer, or "" if it can.
        not_one_kernel: The reason why the `one_kernel` algorithm cannot be used, or "" if it can.
        has_peers_in_nodes: Whether there are several nodes, whose GPUs can each use their peers' memory.
        not_nccl: The reason why NCCL cannot be used, or "" if it can.
    """

    taken: Mapping[str, str]
    impossible: Mapping[str, str] = field(default_factory=dict)
    not_shared: str = ""
    not_one_kernel: str = "it requires GPUs"
    has_peers_in_nodes: bool = False
    not_nccl: str = "it requires GPUs"

    def of(self, algorithm: str) -> tuple[str, ...]:
        """Return the data paths, such as "staged" or "aware" (CUDA-aware MPI), on which to measure `algorithm`.

        With device buffers, the MPI library is always measured with staging through host memory, and also on the device
        buffer directly if the `aware` path is in use.
        """
        taken = self.taken.values()
        if algorithm in OF_NCCL:  # it takes no path of hpcdist's, and competes on each
            return () if self.not_nccl else tuple(dict.fromkeys(taken))
        if of_library(algorithm) and HOST not in taken:
            return (STAGED, AWARE) if AWARE in taken else (STAGED,)
        if algorithm == ONE_KERNEL:
            return () if self.not_one_kernel else tuple(asked for asked, found in self.taken.items() if found == PEER)
        if family_of(algorithm).name == SHARED:
            others = (HOST, STAGED, AWARE) if self.has_peers_in_nodes else (HOST,)
            fitting = (PEER,) if self.not_shared else (PEER, *others)
            return tuple(asked for asked, found in self.taken.items() if found in fitting)
        return tuple(self.taken)

    def why_none(self, algorithm: str) -> str:
        """Return why `of` has no path for `algorithm`."""
        if algorithm in OF_NCCL:
            return self.not_nccl
        return self.not_one_kernel if algorithm == ONE_KERNEL else self.not_shared


ON_HOST = Paths({AUTO: HOST}, not_shared="shared memory support was not checked")


def on_host(comm: MPI.Intracomm) -> Paths:
    """Return the data paths for a sweep of host buffers. Collective over `comm`.

    A trial plan shows whether the shared-memory algorithm, "shared", is available.
    """
    refusal = _refusal(comm, np.empty(1, np.float32), SHARED, AUTO)
    if refusal and len(set(transport_of(comm).topology)) == comm.size:
        refusal = "no two ranks share a node"
    return Paths({AUTO: HOST}, not_shared=refusal)


def _refusal(comm: MPI.Intracomm, buffer: Any, algorithm: str, path: str) -> str:
    """Return why there can be no such plan, or "". Collective."""
    try:
        calls.plan(comm, buffer, algorithm=algorithm, path=path).close()
    except ArgumentError as error:
        return str(error)
    return ""


def _why_no_nccl(comm: MPI.Intracomm, buffer: Any, path: str) -> str:
    """Return why a plan cannot use NCCL, or "". Collective."""
    try:
        with calls.plan(comm, buffer, algorithm=NCCL, path=path) as plan:
            return plan.collective.decision.refusal
    except AgreedError as error:
        return f"it does not start: {error}"


def find(comm: MPI.Intracomm, accelerator: Accelerator, asked: Sequence[str], tries_nccl: bool = True) -> Paths:
    """Find which of the data paths in `asked` work for GPU buffers, by trying a plan on each. Collective over `comm`.

    With `tries_nccl`, this also starts NCCL, if possible.

    Raises:
        AgreedError: On all ranks, if none of the paths is available.
    """
    buffer = accelerator.empty(1, np.float32)
    taken, impossible = {}, {}
    for path in asked:
        try:
            plan = calls.plan(comm, buffer, algorithm="ring", path=path)
        except ArgumentError as error:
            impossible[path] = str(error)
            continue
        taken[path] = plan.path
        plan.close()
    why = "; ".join(f"{path}: {text}" for path, text in impossible.items())
    agree(comm, bool(taken), f"none of the paths in --path is available. {why}")
    other, needs_peer = next((path for path in taken if taken[path] != PEER), None), "it requires the peer path"
    not_shared = _refusal(comm, buffer, SHARED, other) if other and layered(transport_of(comm).topology) else needs_peer
    not_one_kernel = _refusal(comm, buffer, ONE_KERNEL, PEER) if PEER in taken.values() else needs_peer
    not_nccl = _why_no_nccl(comm, buffer, next(iter(taken))) if tries_nccl else "it was not asked for"
    return Paths(taken, impossible, not_shared, not_one_kernel, not not_shared, not_nccl)
