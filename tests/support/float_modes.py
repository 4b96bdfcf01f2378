"""Put the thread into another floating-point mode, as torch.set_flush_denormal and fesetround do."""

import ctypes
import platform
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

MODES = ("flush", "upward", "downward", "toward zero")
# The index of the control register among the 32-bit words of fenv_t, and its bits for each of the modes.
REGISTERS = {"x86_64": (7, (0x8040, 0x4000, 0x2000, 0x6000)), "aarch64": (0, (1 << 24, 1 << 22, 2 << 22, 3 << 22))}
LIBM = ctypes.CDLL(None)


def environment() -> ctypes.Array:
    words = (ctypes.c_uint32 * 8)()
    LIBM.fegetenv(words)
    return words


@contextmanager
def float_mode(mode: str | None) -> Iterator[None]:
    """Run a block in one of `MODES`, or in the default mode, and check that the block leaves the mode set."""
    if platform.machine() not in REGISTERS:
        pytest.skip("needs x86-64 or 64-bit Arm")
    register, masks = REGISTERS[platform.machine()]
    mask = masks[MODES.index(mode)] if mode else 0
    saved = environment()
    changed = environment()
    changed[register] |= mask
    LIBM.fesetenv(changed)
    try:
        yield
        assert environment()[register] & mask == mask
    finally:
        LIBM.fesetenv(saved)
