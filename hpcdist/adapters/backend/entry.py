"""The entry point that every `import torch` calls. It imports nothing heavy, starts no MPI and never raises."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hpcdist._version import require
from hpcdist.adapters.backend import NAME


def register() -> None:
    """Register the backend "hpcdist" and the init method "mpi://" with PyTorch, unless that is already done.

    A script needs to call this itself only if TORCH_DEVICE_BACKEND_AUTOLOAD=0 is set.
    """
    try:
        import torch.distributed as dist

        if dist.is_available() and NAME.upper() not in dist.Backend._plugins:
            dist.Backend.register_backend(NAME, _create_group, extended_api=True, devices=["cpu", "cuda"])
            dist.register_rendezvous_handler("mpi", _rendezvous)
    except Exception as error:  # an exception would break `import torch` for programs that never use hpcdist
        import logging

        logging.getLogger(__name__).warning("hpcdist: cannot register the torch.distributed backend: %r", error)


def _create_group(request: Any, options: Any) -> Any:
    require("torch", "2.9", "hpcdist's torch.distributed backend")
    from hpcdist.adapters.backend.group import create

    return create(request, options)


def _rendezvous(url: str, **options: Any) -> Iterator[tuple[Any, int, int]]:
    from hpcdist.launch.torch_variables import refuse_torchrun

    refuse_torchrun()
    from hpcdist.adapters.backend.rendezvous import store_over_mpi

    yield store_over_mpi(url, options.get("timeout"))
