"""Look up this rank's device by type name, as given to the `--device` option."""

from __future__ import annotations

from collections.abc import Callable

from hpcdist.device.accelerator import Accelerator
from hpcdist.device.host import CPU, Host
from hpcdist.kernels.device import NEEDS_NVIDIA, is_amd

Device = Accelerator | Host


def _cuda() -> Accelerator:
    from hpcdist.device.local import choose  # imported late, so that CPU-only runs never load the CUDA backend

    device = choose()
    if is_amd():
        raise RuntimeError(f"{NEEDS_NVIDIA}. Use --device cpu")
    return device


KINDS: dict[str, Callable[[], Device]] = {CPU: Host, "cuda": _cuda}  # device type -> factory for this rank's device


def by_name(kind: str) -> Device:
    """Return this rank's device of type `kind`, such as "cpu" or "cuda".

    Raises:
        ValueError: If `kind` is not a known device type.
        RuntimeError: If this rank has no device of that type.
    """
    if kind not in KINDS:
        raise ValueError(f"unknown device type {kind!r}; choose from {', '.join(KINDS)}")
    return KINDS[kind]()
