"""Pass a batch from a data worker to its rank without copying it through the pipe.

Each large array gets shared memory without a name. So it needs no space in /dev/shm, and no kill can leave it behind.
"""

from __future__ import annotations

import errno
import io
import os
import pickle
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.transport.node_memory import SharedBlock, create_anonymous

LEAST_SHARED = 128 << 10  # bytes; a smaller array is faster in the pipe, and keeping it then keeps no large one


class Packed(NamedTuple):
    """A pickled value, and the large buffers that are not part of the pickle."""

    pickled: bytes
    buffers: Sequence[memoryview]


class _Pickler(pickle.Pickler):
    """Lets tensors, and arrays that are not contiguous, offer their memory as buffers too."""

    def reducer_override(self, value: Any) -> Any:
        if type(value) is np.ndarray and value.nbytes >= LEAST_SHARED and not value.dtype.hasobject:
            axes = np.argsort([-abs(stride) for stride in value.strides], kind="stable")  # the order in memory stays
            dense = np.ascontiguousarray(value.transpose(axes))
            raw = pickle.PickleBuffer(dense.reshape(-1).view(np.uint8).data)
            return _array_of, (raw, dense.dtype, dense.shape, np.argsort(axes).tolist())
        torch = sys.modules.get("torch")
        if torch and type(value) is torch.Tensor and _is_plain(value, torch) and value.nbytes >= LEAST_SHARED:
            axes = value.dim_order()
            raw = value.permute(axes).contiguous().reshape(-1).view(torch.uint8).numpy()
            return _tensor_of, (raw, value.dtype, [value.shape[axis] for axis in axes], np.argsort(axes).tolist())
        return NotImplemented


def _is_plain(tensor: Any, torch: Any) -> bool:
    is_dense = tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_quantized)
    is_lazy = tensor.is_conj() or tensor.is_neg()
    return bool(tensor.is_cpu and is_dense and not (is_lazy or tensor.requires_grad or vars(tensor)))


def _array_of(raw: Any, dtype: np.dtype, shape: tuple[int, ...], axes: list[int]) -> NDArray:
    return np.frombuffer(raw, dtype).reshape(shape).transpose(axes)


def _tensor_of(raw: NDArray[np.uint8], dtype: Any, shape: list[int], axes: list[int]) -> Any:
    import torch

    return torch.from_numpy(raw).view(dtype).reshape(shape).permute(axes)


def pack(value: object) -> Packed:
    """Pickle `value` for `send`."""
    buffers = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        if buffer.raw().nbytes < LEAST_SHARED:
            return True
        buffers.append(buffer.raw())
        return False

    file = io.BytesIO()
    _Pickler(file, 5, buffer_callback=is_in_band).dump(value)
    return Packed(file.getvalue(), buffers)


def send(pipe: Connection, packed: Packed) -> None:
    """Send a value. Its buffers share one block of memory, or are copied through the pipe if there is none."""
    with ExitStack() as stack:
        try:
            descriptor, places = _share(packed.buffers, stack) if packed.buffers else (-1, [])
        except OSError:  # such as a sandbox without the system call, or `ulimit -f`
            pipe.send((packed.pickled, [*map(bytearray, packed.buffers)], []))
            return
        pipe.send((packed.pickled, [], places))
        if places:
            with _as_socket(pipe) as channel:
                socket.send_fds(channel, [b"\0"], [descriptor])


def _share(buffers: Sequence[memoryview], stack: ExitStack) -> tuple[int, list[slice]]:
    """Copy `buffers` to cache lines of new shared memory, and return its descriptor and their places."""
    descriptor = create_anonymous("hpcdist batch")
    stack.callback(os.close, descriptor)
    places = []
    with open(descriptor, "wb", closefd=False) as memory:
        for buffer in buffers:
            start = memory.seek(-memory.tell() % 64, os.SEEK_CUR)
            places.append(slice(start, start + memory.write(buffer)))
    return descriptor, places


def _as_socket(pipe: Connection) -> socket.socket:
    channel = socket.fromfd(pipe.fileno(), socket.AF_UNIX, socket.SOCK_STREAM)
    channel.setblocking(True)  # after `socket.setdefaulttimeout`, a new socket makes the pipe nonblocking
    return channel


def receive(pipe: Connection) -> Any:
    """Return the next value. Its large arrays are views of the shared memory, which is freed with the last of them.

    Raises:
        EOFError: The sender has closed its end.
    """
    pickled, buffers, places = pipe.recv()
    if not places:
        return pickle.loads(pickled, buffers=buffers)
    with _as_socket(pipe) as channel:
        message, descriptors, _, _ = socket.recv_fds(channel, 1, 1)
    if not message:
        raise EOFError
    if not descriptors:
        raise OSError(errno.EMFILE, "no file descriptor is free for its shared memory; check ulimit -n")
    try:
        memory = SharedBlock(descriptors[0], places[-1].stop, 1).segment(0)
    finally:
        os.close(descriptors[0])
    return pickle.loads(pickled, buffers=[memory[place] for place in places])
