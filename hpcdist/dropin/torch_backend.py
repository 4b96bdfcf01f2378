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
from hpcdist.launch.torch_variables import is_mpi_rank

REPLACED = ("gloo", "mpi", "cpu:gloo", "cpu:mpi")

# Like Gloo, a group in its place copies CUDA tensors through the host. So it takes no GPU memory, and its ranks may
# pass tensors on different kinds of devices.
LIKE_GLOO = {"through_host": True}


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

    groups = _Groups(options or {})
    c10d.init_process_group = _with_arguments(c10d.init_process_group, groups.redirect_default)
    c10d.new_group = _with_arguments(c10d.new_group, groups.redirect_subgroup)
    c10d.monitored_barrier = monitored_barrier
    c10d.is_mpi_available = lambda: is_mpi_rank() or "RANK" not in os.environ  # Accelerate prefers MPI if it is


def _with_arguments(function: Callable[..., Any], change: Callable[[dict[str, Any]], None]) -> Callable[..., Any]:
    signature = inspect.signature(function)

    @wraps(function)
    def changed(*arguments: Any, **keywords: Any) -> Any:
        bound = signature.bind(*arguments, **keywords)
        register()
        change(bound.arguments)
        return function(**bound.arguments)

    return changed


class _Groups:
    """Changes the arguments with which a script creates its process groups. `options` are those of the drop-in."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self._of_default = options  # subgroups inherit them

    def redirect_default(self, arguments: dict[str, Any]) -> None:
        torch, requested = sys.modules["torch"], str(arguments.get("backend") or "undefined").lower()
        world_size = arguments.get("world_size", -1)
        has_mpi = requested == "mpi" or is_mpi_rank(
            world_size if world_size > 0 else int(os.environ.get("WORLD_SIZE", "1"))
        )
        if requested == "mpi":  # as in PyTorch, MPI assigns the ranks
            arguments.update(rank=-1, world_size=-1, store=None, init_method=None)
        is_default_on_cpu = requested in ("undefined", "cpu:gloo,cuda:nccl", "cuda:nccl,cpu:gloo")
        accelerator = getattr(torch, "accelerator", torch.cuda)  # PyTorch 2.5 lacks it
        if requested in REPLACED or (is_default_on_cpu and not accelerator.is_available()):
            arguments.update(backend=NAME, pg_options=None)
        self._of_default = self._in_place_of(requested)
        if arguments.get("backend") == NAME and arguments.get("pg_options") is None:
            arguments["pg_options"] = self._of_default
        has_address = arguments.get("init_method") or "RANK" in os.environ
        if NAME in str(arguments.get("backend")) and arguments.get("store") is None and (has_mpi or not has_address):
            # The other methods need an address or a file that the script may not have for this launcher.
            arguments["init_method"] = "mpi://"

    def redirect_subgroup(self, arguments: dict[str, Any]) -> None:
        dist = sys.modules["torch.distributed"]
        requested = str(arguments.get("backend") or (dist.is_initialized() and dist.get_backend())).lower()
        if arguments.get("backend") and requested in REPLACED:
            arguments.update(backend=NAME, pg_options=self._in_place_of(requested))
        elif requested == NAME and arguments.get("pg_options") is None:
            arguments["pg_options"] = self._of_default

    def _in_place_of(self, backend: str) -> dict[str, Any]:
        return self._options | LIKE_GLOO if "gloo" in backend else self._options
