"""Connect PyTorch's ranks with MPI's: the init method `mpi://`, and the communicator of a new process group."""

from __future__ import annotations

import os
import secrets
import socket
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import cache
from typing import Any
from urllib.parse import parse_qsl, urlparse

import torch.distributed as dist
from mpi4py import MPI

from hpcdist.adapters.backend.meeting import meet
from hpcdist.adapters.backend.mpi_link import abort_on_failed_exit
from hpcdist.adapters.backend.store import PrivateStore, StoreServer
from hpcdist.adapters.backend.waiting import FOREGROUND, Wait, seconds_of
from hpcdist.errors import LaunchError
from hpcdist.launch.torch_variables import HOW_TO_LAUNCH
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import abort_on_error, check_launcher
from hpcdist.util.host.interfaces import chosen_address
from hpcdist.util.host.open_files import reserve_sockets


def mpi_world() -> MPI.Intracomm:
    """Return MPI.COMM_WORLD, without the drop-in's wrapper, after checking that the launcher matches the library."""
    world: MPI.Intracomm = getattr(MPI.COMM_WORLD, "unwrapped", MPI.COMM_WORLD)
    check_launcher(world.size, dict(os.environ))
    reserve_sockets(world.size)  # all ranks also connect to rank 0's store
    return world


@contextmanager
def _ending_job_on_failure() -> Iterator[None]:
    """If the block raises an exception, keep this rank's exit from waiting in MPI_Finalize for the missing ranks."""
    try:
        yield
    except dist.DistBackendError:
        abort_on_error()
        abort_on_failed_exit()
        raise


def store_over_mpi(url: str, timeout: timedelta | None) -> tuple[Any, int, int]:
    """Return (store, rank, world size), with an empty store that only this job can use. Collective over all ranks.

    Raises:
        LaunchError: If `url` carries a rank or a world size that is not MPI's.
        DistBackendError: If a rank does not arrive within `timeout`.
        AgreedError: On all ranks, if a rank cannot reach rank 0 over TCP.
    """
    world, asked = mpi_world(), dict(parse_qsl(urlparse(url).query))
    for name, actual in (("rank", world.rank), ("world_size", world.size)):
        if int(asked.get(name, actual)) != actual:
            raise LaunchError(f"the script passes {name}={asked[name]}, but MPI's is {actual}. {HOW_TO_LAUNCH}")
    arrival, what = world.Ibarrier(), f"rank {world.rank} waits for all ranks to call init_process_group"
    wait = Wait(seconds_of(timeout, dist.default_pg_timeout.total_seconds()), FOREGROUND, lambda: what, lambda: None)
    with _ending_job_on_failure():
        while not arrival.Test():
            wait.rest()
    store = dist.PrefixStore(world.bcast(secrets.token_hex(8)), _job_store())
    store.set_timeout(timeout or dist.default_pg_timeout)
    return store, world.rank, world.size


@cache
def _job_store() -> PrivateStore:
    """Start the server on rank 0 and connect to it, once for the life of the process. Collective."""
    world = mpi_world()
    on_all(world, chosen_address)  # all ranks report a wrong HPCDIST_INTERFACE
    on_one_host = len(set(world.allgather(socket.gethostname()))) == 1
    secret = world.bcast(secrets.token_bytes())
    contact = world.bcast(StoreServer(secret, on_one_host).contact if world.rank == 0 else None)
    store = PrivateStore(contact, secret)
    on_all(world, lambda: store.check([]))
    return store


def communicator_of(request: Any) -> MPI.Intracomm:
    """Return a new communicator of a process group's members, in the group's order. Collective over the members.

    Args:
        request: The `_DistributedBackendOptions` that PyTorch passes to a backend.

    Raises:
        LaunchError: If the members are not ranks of one MPI job.
        DistBackendError: If a member does not arrive within the group's timeout.
    """
    world = mpi_world()
    size = dist.get_world_size() if request.global_ranks_in_group else request.group_size
    if size != world.size:
        raise LaunchError(f"PyTorch's world size is {size}, but MPI's is {world.size}. {HOW_TO_LAUNCH}")
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        raise RuntimeError("hpcdist's backend needs MPI_THREAD_MULTIPLE; keep the default mpi4py.rc.thread_level")
    with _ending_job_on_failure():
        members = [int(rank) for rank in meet(request, str(world.rank)).notes]
    if len(set(members)) < len(members):
        raise LaunchError(f"the members of the group belong to different MPI jobs. {HOW_TO_LAUNCH}")
    everyone = world.Get_group()
    group = everyone.Incl(members)
    comm: Any = world.Create_group(group, zlib.crc32(request.group_id.encode()) % 32767)  # MPI's least upper bound
    group.Free()
    everyone.Free()
    return comm
