"""Lazy compilation, argument validation and launching of the CUDA kernels in this package.

Each source file `x.cu` has a module `x.py` with a launcher for each kernel, which takes device arrays. Launchers are
asynchronous and use CuPy's current device and stream. The "memory traffic" in a launcher's docstring, divided by the
memory bandwidth, is a lower bound on its run time.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import sys
from array import array
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from threading import Lock
from typing import Any, Protocol

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hpcdist._version import require

FOLDER = Path(__file__).resolve().parent
ONE_AT_A_TIME = ("allreduce", "average", "combine", "update")  # so large that each kernel is compiled separately

_COMPILING = Lock()  # NVRTC fails if several threads use it for the first time at once

THREADS = 256  # threads per block; must match numbers.cuh
MAX_BLOCKS = 16384  # grid size limit, several times what a GPU runs at once; grid-stride loops cover the rest

NEEDS_NVIDIA = "hpcdist's GPU kernels need an NVIDIA GPU; on AMD's, only hpcdist.explicit and checkpoints work"


class Device(Protocol):
    """The interface that kernel launchers need from a device: allocation, array addresses and launches."""

    def put(self, array: NDArray) -> Any:
        """Return a copy of a host array in device memory."""

    def empty(self, count: int, dtype: DTypeLike) -> Any:
        """Allocate an uninitialized device array of `count` elements."""

    def zeros(self, count: int, dtype: DTypeLike) -> Any:
        """Allocate a zero-filled device array of `count` elements."""

    def address(self, name: str, array: Any) -> int:
        """Return the device address of `array`, which error messages call `name`.

        Raises TypeError or ValueError unless the array is contiguous and on this device.
        """

    def launch(self, source: str, kernel: str, blocks: int, arguments: Sequence[Any]) -> None:
        """Launch `kernel` from `<source>.cu` on a grid of `blocks` thread blocks.

        `arguments` are addresses, counts and NumPy scalars whose types exactly match the kernel's parameters.
        """


class Cuda:
    """The `Device` implementation for CuPy's current GPU. Imports CuPy and compiles kernels on first use."""

    def put(self, array: NDArray) -> Any:
        """Return a copy of a host array in device memory."""
        return cupy_with_gpu().asarray(array)

    def empty(self, count: int, dtype: DTypeLike) -> Any:
        """Allocate an uninitialized device array of `count` elements."""
        return cupy_with_gpu().empty(count, dtype)

    def zeros(self, count: int, dtype: DTypeLike) -> Any:
        """Allocate a zero-filled device array of `count` elements."""
        return cupy_with_gpu().zeros(count, dtype)

    def address(self, name: str, array: Any) -> int:
        """Return the device address of `array`. Error messages refer to the array as `name`.

        Raises:
            TypeError: If the array is not in device memory.
            ValueError: If the array is not contiguous or is not on the current GPU.
        """
        if not hasattr(array, "__cuda_array_interface__"):
            raise TypeError(f"{name} is a {type(array).__name__}, not in device memory; pass cupy.asarray({name})")
        interface = array.__cuda_array_interface__
        if not array.flags.c_contiguous:
            raise ValueError(f"{name} of shape {array.shape} is not contiguous; pass cupy.ascontiguousarray({name})")
        where, current = getattr(array, "device", None), cupy_with_gpu().cuda.Device()
        if where is not None and where != current:
            raise ValueError(f"{name} is on GPU {where.id}, not the current GPU {current.id}; use cupy.cuda.Device")
        return int(interface["data"][0])

    def launch(self, source: str, kernel: str, blocks: int, arguments: Sequence[Any]) -> None:
        """Launch `kernel` from `<source>.cu` on CuPy's current stream."""
        function = _kernel(source, kernel, cupy_with_gpu().cuda.runtime.getDevice())
        function((blocks,), (THREADS,), tuple(_scalar(value) for value in arguments))


CUDA: Device = Cuda()


class Count(int):
    """Marks the argument of a kernel that is its number of elements, so that a `Launch` can be run on another."""


class Launch:
    """A kernel of the current GPU with its arguments packed once, so that a launch costs little more than the driver's.

    Attributes:
        words: The arguments, each padded to 64-bit words. They may be changed between launches.
        blocks: The size of the grid, which may be changed too.
        count_address: The address of the word of the `Count` among the arguments, or 0 without one.
    """

    def __init__(self, source: str, kernel: str, blocks: int, arguments: Sequence[Any]) -> None:
        """The arguments are those of `Device.launch`."""
        cuda = cupy_with_gpu().cuda
        self._function = _kernel(source, kernel, cuda.runtime.getDevice()).kernel
        self._launch, self.blocks = cuda.driver.launchKernel, blocks
        self.words, starts = array("Q"), []
        for value in arguments:
            starts.append(self.words.itemsize * len(self.words))
            packed = _scalar(value).tobytes()
            self.words.frombytes(packed + bytes(-len(packed) % self.words.itemsize))
        self._pointers = array("Q", [self.words.buffer_info()[0] + start for start in starts])
        self._table = self._pointers.buffer_info()[0]
        counts = (at for at, value in zip(self._pointers, arguments, strict=True) if isinstance(value, Count))
        self.count_address = next(counts, 0)

    def __call__(self, stream: int) -> None:
        """Launch the kernel on the stream with this handle. The kernel's GPU must be current, with a context."""
        self._launch(self._function.ptr, self.blocks, 1, 1, THREADS, 1, 1, 0, stream, self._table, 0)

    def for_driver(self) -> tuple[int, int, int]:
        """Return the kernel's handle, its grid size, and the address of the pointers to its arguments."""
        return self._function.ptr, self.blocks, self._table


class _Recorder(Cuda):
    """A `Device` that packs a launch instead of running it."""

    recorded: Launch | None = None

    def launch(self, source: str, kernel: str, blocks: int, arguments: Sequence[Any]) -> None:
        self.recorded = Launch(source, kernel, blocks, arguments)


def recorded(launcher: Callable[..., None], *arguments: Any) -> Launch | None:
    """Return the one launch that `launcher(*arguments)` would make, or None if it has nothing to do."""
    launcher(*arguments, on=(recorder := _Recorder()))
    return recorder.recorded


@cache
def cupy_with_gpu() -> Any:
    """Import and return `cupy`. Raise RuntimeError if it is missing or too old, or finds no GPU."""
    from hpcdist.util.caches import CUPY_CACHE, cupy_cache  # host programs start faster without it

    os.environ.update(cupy_cache(os.environ))
    try:
        cupy: Any = importlib.import_module("cupy")
    except OSError as error:
        raise RuntimeError(f"CuPy cannot be imported ({error}); check that {CUPY_CACHE} can be written") from error
    except ImportError as error:
        raise RuntimeError(
            f"CUDA kernels need CuPy, which cannot be imported ({error}); pip install 'cupy-cuda12x[ctk]'"
        ) from error
    require("cupy")
    try:
        count = cupy.cuda.runtime.getDeviceCount()
    except cupy.cuda.runtime.CUDARuntimeError as error:
        raise RuntimeError(f"CUDA kernels need a GPU, but CuPy found none: {error}; run hpcdist doctor") from error
    if count == 0:
        raise RuntimeError("CuPy found no GPU for the CUDA kernels; check CUDA_VISIBLE_DEVICES or run hpcdist doctor")
    return cupy


def is_amd() -> bool:
    """Return whether the program has imported CuPy's build for AMD GPUs."""
    cuda = getattr(sys.modules.get("cupy"), "cuda", None)
    return cuda is not None and bool(cuda.runtime.is_hip)


@cache
def _module(source: str, only: str = "") -> Any:
    """Compile `<source>.cu`, or its kernel named `only`, into a CuPy module. CuPy also caches the result on disk."""
    if is_amd():
        raise RuntimeError(NEEDS_NVIDIA)
    selection = f"#define ONLY {only.replace('_', ', ')}\n#define ONLY_{only.partition('_')[0]}\n" if only else ""
    code = selection + (FOLDER / f"{source}.cu").read_text()
    return cupy_with_gpu().RawModule(code=code, options=compiler_options())


@cache
def _kernel(source: str, kernel: str, device: int) -> Any:
    """Return a kernel for the current GPU, whose number is `device`."""
    with _COMPILING:
        return _module(source, kernel if source in ONE_AT_A_TIME else "").get_function(kernel)


def compiler_options() -> tuple[str, ...]:
    """Return the NVRTC options for compiling the CUDA kernels.

    They include a hash of the header files. Without it, CuPy would reuse cached code after a header has changed.
    """
    headers = b"".join(path.read_bytes() for path in sorted(FOLDER.glob("*.cuh")))
    digest = hashlib.sha256(headers).hexdigest()[:16]
    return (
        "--std=c++17",
        "--fmad=false",
        f"-I{FOLDER}",
        f"-DNEW_NAN_SIGN={new_nan_sign()}u",
        f"-DHEADERS=0x{digest}",
    )


@cache
def new_nan_sign() -> int:
    """Return the sign bit of the NaN that this CPU produces for inf - inf: 1 on x86, 0 on Arm.

    The CUDA kernels use the same sign, so that their results match NumPy's bit for bit.
    """
    with np.errstate(invalid="ignore"):
        infinity = np.full(1, np.inf)
        return int(np.signbit(infinity - infinity)[0])


def _scalar(value: Any) -> Any:
    """Convert a Python int or float to int64 or float64, so that CuPy does not have to guess the C type."""
    if isinstance(value, int):
        return np.int64(value)
    return np.float64(value) if type(value) is float else value


def blocks_for(work: int) -> int:
    """Return the number of CUDA thread blocks that gives each of `work` items a thread, from 1 to `MAX_BLOCKS`."""
    return max(1, min(-(-work // THREADS), MAX_BLOCKS))


def addresses(
    on: Device,
    writes: Mapping[str, Any],
    reads: Mapping[str, Any],
    *,
    counts: Mapping[str, int],
    types: Mapping[str, str],
    in_place: bool = False,
) -> dict[str, np.uint64]:
    """Validate the arrays of a kernel launch and return their device addresses by name.

    Args:
        on: Device that must hold the arrays.
        writes: Arrays that the kernel writes, keyed by the name used in error messages.
        reads: Arrays that the kernel only reads, keyed likewise.
        counts: Required number of elements of each array.
        types: Required dtype name of each array.
        in_place: Whether an output array may be identical to an input array.

    Raises:
        TypeError: If an array is not on the device or has the wrong dtype.
        ValueError: If an array is not contiguous, has the wrong length, is misaligned, or overlaps an output array.
    """
    arrays = {**writes, **reads}
    spans = {name: _span(on, name, array, counts[name], types[name]) for name, array in arrays.items()}
    for written in writes:
        for other in arrays:
            if other != written:
                _check_no_overlap(written, spans[written], other, spans[other], in_place and other in reads)
    return {name: np.uint64(begin) for name, (begin, _) in spans.items()}


def _span(on: Device, name: str, array: Any, count: int, kind: str) -> tuple[int, int]:
    begin = on.address(name, array)
    if array.dtype.name != kind:
        raise TypeError(f"{name} must have dtype {kind}, got {array.dtype.name}")
    if array.size != count:
        raise ValueError(f"{name} must have {count} elements, got {array.size}")
    if begin % array.itemsize:
        raise ValueError(f"{name} must be aligned to its item size of {array.itemsize} bytes, got address {begin:#x}")
    return begin, begin + array.nbytes


def _check_no_overlap(one: str, first: tuple[int, int], other: str, second: tuple[int, int], same: bool) -> None:
    if same and first == second:
        return
    if first[0] < second[1] and second[0] < first[1]:
        raise ValueError(
            f"{one} and {other} must be identical or not overlap at all" if same else _SHARED.format(one, other)
        )


_SHARED = "{} and {} share memory; this kernel needs non-overlapping arrays"
