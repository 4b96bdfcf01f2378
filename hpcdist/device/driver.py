"""Direct ctypes calls to the CUDA driver API.

They list the visible GPUs without creating a context, which would use device memory. They also answer two pointer
queries that CuPy lacks: which allocation contains an address, and whether CUDA IPC can share it.
"""

from __future__ import annotations

import ctypes
import gc
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

from hpcdist.kernels.device import is_amd

LIBRARY = "libcuda.so.1"
FILES = Path("/proc/driver/nvidia")
NO_DEVICE = "CUDA_ERROR_NO_DEVICE"  # the driver is loaded, but no GPU is visible to this process
INVALID_VALUE = 1  # in a query about an address: the driver does not know it
SYSTEM_MEMORY = "system memory"

# CUpointer_attribute
BUFFER_ID, IS_MANAGED, IS_LEGACY_CUDA_IPC_CAPABLE, MEMPOOL_HANDLE = 7, 8, 10, 17
NON_BLOCKING = 1  # CU_STREAM_NON_BLOCKING
LAZY_PEER_ACCESS = 1  # CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS
CAPTURES_OF_THIS_THREAD = 1  # CU_STREAM_CAPTURE_MODE_THREAD_LOCAL


@dataclass(frozen=True)
class Devices:
    """The GPUs visible to a process.

    Attributes:
        bus_ids: PCI address of each GPU, by device index.
        peers: Pairs of device indices (i, j), i != j, where GPU i has peer access to GPU j.
        selected: Index of the GPU that the process uses, or None if that is not known.
    """

    bus_ids: tuple[str, ...]
    peers: frozenset[tuple[int, int]] = frozenset()
    selected: int | None = None


def is_usable() -> bool:
    """Return whether NVIDIA's driver serves the program's GPUs. Otherwise, only CuPy's portable interface does."""
    try:
        _library()
    except OSError:
        return False
    return not is_amd()


def gpus_present() -> bool:
    """Return whether this host appears to have NVIDIA GPUs, judging by /dev and /proc or else by the driver."""
    if Path("/dev/nvidia0").exists() or any((FILES / "gpus").glob("*")) or Path("/dev/nvhost-gpu").exists():
        return True
    try:
        return bool(devices().bus_ids)
    except (OSError, RuntimeError):
        return False


def gpus_visible() -> bool:
    """Return whether this process may use a GPU. Device files answer if they can: CUDA does not survive a fork."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1", "NoDevFiles"):
        return False
    files = [*Path("/dev").glob("nvidia[0-9]*")]
    return any(os.access(file, os.W_OK) for file in files) if files else gpus_present()


def devices() -> Devices:
    """Return the GPUs visible to this process and their peer access.

    Raises:
        OSError: If the driver library cannot be loaded.
        RuntimeError: If a driver call fails.
    """
    try:
        _call("cuInit", ctypes.c_uint(0))
    except RuntimeError as error:
        if NO_DEVICE in str(error):
            return Devices(())
        raise
    count = ctypes.c_int()
    _call("cuDeviceGetCount", ctypes.byref(count))
    handles = [_handle(number) for number in range(count.value)]
    peers = {(i, j) for i, j in permutations(range(count.value), 2) if _can_access(handles[i], handles[j])}
    return Devices(tuple(map(_bus_id, handles)), frozenset(peers))


def _handle(number: int) -> ctypes.c_int:
    handle = ctypes.c_int()
    _call("cuDeviceGet", ctypes.byref(handle), ctypes.c_int(number))
    return handle


def _bus_id(handle: ctypes.c_int) -> str:
    text = ctypes.create_string_buffer(32)
    _call("cuDeviceGetPCIBusId", text, ctypes.c_int(len(text)), handle)
    return text.value.decode()


def _can_access(one: ctypes.c_int, other: ctypes.c_int) -> bool:
    can = ctypes.c_int()
    _call("cuDeviceCanAccessPeer", ctypes.byref(can), one, other)
    return bool(can.value)


@dataclass(frozen=True)
class Allocation:
    """A device memory allocation of this process.

    Attributes:
        base: Start address.
        nbytes: Size in bytes.
        number: CUDA buffer ID, which is never reused within a process.
    """

    base: int
    nbytes: int
    number: int


def allocation(address: int) -> Allocation:
    """Return the device allocation that contains `address`.

    Raises:
        RuntimeError: If the driver does not know the address.
    """
    base, nbytes = ctypes.c_uint64(), ctypes.c_size_t()
    _call("cuMemGetAddressRange_v2", ctypes.byref(base), ctypes.byref(nbytes), ctypes.c_uint64(address))
    return Allocation(base.value, nbytes.value, _attribute(address, BUFFER_ID))


def sharing_test() -> Callable[[int], bool]:
    """Return a fast test, for one thread at a time, of whether CUDA IPC can share the memory at an address."""
    query = _library().cuPointerGetAttribute
    answer = ctypes.c_int()
    pointer = ctypes.byref(answer)
    address = ctypes.c_uint64()

    def is_shareable(value: int) -> bool:
        address.value = value
        return not query(pointer, IS_LEGACY_CUDA_IPC_CAPABLE, address) and answer.value != 0

    return is_shareable


def unshareable(address: int) -> str | None:
    """Return a description of the memory type at `address` if CUDA IPC cannot share it, otherwise None."""
    is_capable = ctypes.c_int()
    query = _library().cuPointerGetAttribute
    if query(ctypes.byref(is_capable), IS_LEGACY_CUDA_IPC_CAPABLE, ctypes.c_uint64(address)) == INVALID_VALUE:
        return SYSTEM_MEMORY
    if is_capable.value:
        return None
    if _attribute(address, IS_MANAGED):
        return "managed memory"
    if _attribute(address, MEMPOOL_HANDLE):
        return "memory of a stream-ordered pool (cudaMallocAsync)"
    return "memory of another allocator than cudaMalloc (or any memory, on a system without CUDA IPC)"


class _IpcHandle(ctypes.Structure):
    _fields_ = [("reserved", ctypes.c_ubyte * 64)]


def open_handle(handle: bytes) -> tuple[int, int]:
    """Map a CUDA IPC handle into this thread's context. Return CUDA's status and the address.

    CuPy 14.3's `ipcOpenMemHandle` raises OverflowError if the handle has a byte above 127.
    """
    address = ctypes.c_uint64()
    by_value = _IpcHandle.from_buffer_copy(handle)
    status = _library().cuIpcOpenMemHandle_v2(ctypes.byref(address), by_value, ctypes.c_uint(LAZY_PEER_ACCESS))
    return status, address.value


def unique_name(number: int) -> str:
    """Return the UUID of the visible GPU with index `number`. Each MIG instance has its own UUID."""
    import uuid

    identifier = (ctypes.c_ubyte * 16)()
    _call("cuDeviceGetUuid_v2", ctypes.byref(identifier), _handle(number))
    return str(uuid.UUID(bytes=bytes(identifier)))


def current_context() -> int | None:
    """Return the handle of this thread's context."""
    context = ctypes.c_void_p()
    _call("cuCtxGetCurrent", ctypes.byref(context))
    return context.value


def gpus_in_use() -> list[int]:
    """Return the GPUs on which this process has a context. This does not initialize CUDA."""
    count = ctypes.c_int()
    try:
        _call("cuDeviceGetCount", ctypes.byref(count))
        return [number for number in range(count.value) if _has_context(number)]
    except (OSError, RuntimeError):  # there is no driver, or the program has not initialized it
        return []


def _has_context(number: int) -> bool:
    flags = ctypes.c_uint()
    is_active = ctypes.c_int()
    _call("cuDevicePrimaryCtxGetState", _handle(number), ctypes.byref(flags), ctypes.byref(is_active))
    return bool(is_active.value)


def bind_thread(number: int) -> None:
    """Give this thread the context of GPU `number`, and keep its calls from invalidating others' stream captures."""
    _call("cuCtxSetCurrent", _primary_context(number))
    _call("cuThreadExchangeStreamCaptureMode", ctypes.byref(ctypes.c_int(CAPTURES_OF_THIS_THREAD)))


@contextmanager
def in_context(number: int) -> Iterator[None]:
    """Use GPU `number` in a block. In a thread without a context, CuPy's `Device` would then open one on GPU 0."""
    previous = ctypes.c_void_p(current_context())
    _call("cuCtxSetCurrent", _primary_context(number))
    try:
        yield
    finally:
        _call("cuCtxSetCurrent", previous)


@cache
def collect_in_context() -> None:
    """From now on, lend the program's context to any thread without one while the garbage collector runs in it.

    A collection can start in any thread, such as the watchdog's. Freeing memory there would open a context on GPU 0.
    """
    loan = ExitStack()  # only one collection runs at a time

    def lend(phase: str, _: object) -> None:
        if phase == "stop":
            loan.close()
        elif threading.get_ident() != threading.main_thread().ident:
            gpus = gpus_in_use()
            if gpus and not current_context():
                loan.enter_context(in_context(max(gpus)))

    gc.callbacks.append(lend)


@cache
def _primary_context(number: int) -> ctypes.c_void_p:
    context = ctypes.c_void_p()
    _call("cuDevicePrimaryCtxRetain", ctypes.byref(context), _handle(number))
    return context


def create_stream(priority: int) -> int | None:
    """Return the handle of a new non-blocking stream of this thread's context. It lasts as long as the process."""
    stream = ctypes.c_void_p()
    _call("cuStreamCreateWithPriority", ctypes.byref(stream), ctypes.c_uint(NON_BLOCKING), ctypes.c_int(priority))
    return stream.value


@cache
def graph_functions() -> SimpleNamespace:
    """Return the addresses of the functions that the C interpreter calls. Raise AttributeError if one is missing."""
    names = ["cuLaunchKernel", "cuMemcpyAsync", "cuEventRecord", "cuEventQuery", "cuStreamWaitEvent"]
    names += ["cuCtxGetCurrent", "cuCtxSetCurrent", "cuThreadExchangeStreamCaptureMode"]
    return SimpleNamespace(**{name: ctypes.cast(getattr(_library(), name), ctypes.c_void_p).value for name in names})


def _attribute(address: int, which: int) -> int:
    value = ctypes.c_uint64()  # fits the widest attribute; for narrower ones the driver writes the low bytes
    _call("cuPointerGetAttribute", ctypes.byref(value), ctypes.c_int(which), ctypes.c_uint64(address))
    return value.value


@cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL(LIBRARY)


def _call(name: str, *arguments: object) -> None:
    code = getattr(_library(), name)(*arguments)
    if code:
        text = ctypes.c_char_p()
        _library().cuGetErrorName(ctypes.c_int(code), ctypes.byref(text))
        raise RuntimeError(f"{name} of the CUDA driver failed: {(text.value or b'error').decode()} ({code})")
