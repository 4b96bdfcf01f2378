"""Give hpcdist's `torch.distributed` backend to scripts that ask for Gloo, MPI or the default."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from datetime import timedelta
from functools import wraps
from typing import Any

from hpcdist.adapters.backend import NAME
from hpcdist.adapters.backend.entry import register
from hpcdist.mpi.torch_variables import is_mpi_rank

REPLACED = ("gloo", "mpi", "cpu:gloo", "cpu:mpi")


def redirect(c10d: Any, options: dict[str, str] | None) -> None:
    """Patch the functions of the module `c10d` that choose a backend, before other modules import their names.

    The groups of hpcdist's backend get `options`, unless the script passes its own.
    """
    original_barrier = c10d.monitored_barrier

    @wraps(original_barrier)
    def monitored_barrier(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        timeout = timedelta(seconds=timeout) if isinstance(timeout, float) else timeout
        if group == c10d.GroupMember.NON_GROUP_MEMBER or c10d.get_backend(group) != NAME:
            original_barrier(group, timeout, wait_all_ranks)  # it accepts only a backend that is named "gloo"
        else:
            (group or c10d.GroupMember.WORLD).monitored_barrier(timeout, wait_all_ranks)

    c10d.init_process_group = _with_arguments(c10d.init_process_group, _redirect_default_group, options)
    c10d.new_group = _with_arguments(c10d.new_group, _redirect_subgroup, options)
    c10d.monitored_barrier = monitored_barrier
    c10d.is_mpi_available = lambda: is_mpi_rank() or "RANK" not in os.environ  # Accelerate prefers MPI if it is


def _with_arguments(
    function: Callable[..., Any], change: Callable[[dict[str, Any]], None], options: dict[str, str] | None
) -> Callable[..., Any]:
    signature = inspect.signature(function)

    @wraps(function)
    def changed(*arguments: Any, **keywords: Any) -> Any:
        bound = signature.bind(*arguments, **keywords)
        register()
        change(bound.arguments)
        dist = sys.modules["torch.distributed"]
        backend = bound.arguments.get("backend") or (dist.is_initialized() and dist.get_backend())
        if options and backend == NAME and bound.arguments.get("pg_options") is None:
            bound.arguments["pg_options"] = options
        return function(**bound.arguments)

    return changed


def _redirect_default_group(arguments: dict[str, Any]) -> None:
    torch, requested = sys.modules["torch"], str(arguments.get("backend") or "undefined").lower()
    world_size = arguments.get("world_size", -1)
    has_mpi = requested == "mpi" or is_mpi_rank(
        world_size if world_size > 0 else int(os.environ.get("WORLD_SIZE", "1"))
    )
    if requested == "mpi":  # as in PyTorch, MPI assigns the ranks
        arguments.update(rank=-1, world_size=-1, store=None, init_method=None)
    is_default_on_cpu = requested in ("undefined", "cpu:gloo,cuda:nccl", "cuda:nccl,cpu:gloo")
    if requested in REPLACED or (is_default_on_cpu and not torch.accelerator.is_available()):
        arguments.update(backend=NAME, pg_options=None)
    has_address = arguments.get("init_method") or "RANK" in os.environ
    if arguments.get("backend") == NAME and arguments.get("store") is None and (has_mpi or not has_address):
        # The other methods need an address or a file that the script may not have for this launcher.
        arguments["init_method"] = "mpi://"


def _redirect_subgroup(arguments: dict[str, Any]) -> None:
    if str(arguments.get("backend")).lower() in REPLACED:
        arguments.update(backend=NAME, pg_options=None)
