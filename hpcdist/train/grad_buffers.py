"""Allocation of gradient buffers, in node-shared memory where possible and in private memory otherwise."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from mpi4py import MPI
from numpy.typing import DTypeLike

from hpcdist.collectives import calls
from hpcdist.collectives.decide import is_shared
from hpcdist.device.host import CPU
from hpcdist.device.kinds import Device
from hpcdist.errors import AgreedError
from hpcdist.mpi.failures import survives
from hpcdist.train.config import AUTO, Config
from hpcdist.transport.mpi import transport_of
from hpcdist.transport.shared_memory import pool_of
from hpcdist.tuning.auto import ENVIRONMENT


def allocate_buffers(
    comm: MPI.Intracomm, device: Device, config: Config, algorithm: str, wanted: Sequence[tuple[int, DTypeLike]]
) -> tuple[list[Any], str]:
    """Allocate flat all-reduce buffers, in shared memory if the algorithm can use it. Collective over `comm`.

    Args:
        comm: The training ranks.
        device: This rank's compute device.
        config: The run's settings.
        algorithm: The all-reduce algorithm, from the settings or from the checkpoint.
        wanted: The (element count, dtype) of each buffer.

    Returns:
        The buffers, and the reason for falling back to private memory ("" unless a shared allocation failed).

    Raises:
        AgreedError: On all ranks, if `config.algorithm` requires shared memory and not enough is available.
    """
    why = ""
    if comm.bcast(_may_share(comm, device, config, algorithm)):  # rank 0 decides, as it does for the selection table
        try:
            return _shared(comm, wanted), ""
        except AgreedError as error:
            if is_shared(config.algorithm):
                raise
            why = str(error)
        calls.release(comm)  # free the partial allocation; inside `except`, the traceback still references it
    return [device.empty(*each) for each in wanted], why


def _shared(comm: MPI.Intracomm, wanted: Sequence[tuple[int, DTypeLike]]) -> list[Any]:
    """Allocate node-shared arrays and the flags that ranks synchronize on. Collective."""
    arrays = [calls.empty(*each, comm) for each in wanted]
    pool_of(transport_of(comm)).flag(0)  # allocates the page that will hold the plans' flags
    return arrays


def _may_share(comm: MPI.Intracomm, device: Device, config: Config, algorithm: str) -> bool:
    """Return whether the all-reduce may use shared host memory: it was requested, or `auto` has no selection table."""
    if device.kind != CPU or config.codec or survives():
        return False
    table = config.selection or os.environ.get(ENVIRONMENT)
    return is_shared(algorithm) or (algorithm == AUTO and comm.size > 1 and not table)
