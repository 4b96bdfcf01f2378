"""Map one block of memory in several processes of a node, given only a way for them to all-gather bytes.

The node's first process creates an anonymous file, and passes its descriptor to the others over an abstract Unix
socket. Nothing has a name in a file system, so nothing is left after SIGKILL, and the size of /dev/shm does not matter.
The kernel frees the memory when the last process has unmapped it, so no process waits for another to do that.
"""

from __future__ import annotations

import ctypes
import errno
import json
import mmap
import os
import socket
import weakref
from array import array
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.mpi.collective_errors import Failure
from hpcdist.util.host.cgroups import available_memory
from hpcdist.util.sizes import format_bytes

RESERVE = 16 << 20  # bytes per rank that stay available for the MPI library's own shared memory
HANDOVER_SECONDS = 60.0  # the longest wait for the descriptor, which is sent right after an all-gather
_POPULATE_WRITE = 23  # madvise flag (Linux 5.14+): pre-fault pages, and return an error instead of a later SIGBUS

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]

AllGather = Callable[[bytes], Sequence[bytes]]


class SharedBlock:
    """This process's mapping of zero-filled shared memory, with a segment of `nbytes` for each of `count` processes.

    It stays mapped while it or an array from `segment` is referenced. Unlike an `mmap.mmap`, it holds no descriptor.
    """

    def __init__(self, descriptor: int, nbytes: int, count: int) -> None:
        self.nbytes, self._length = nbytes, nbytes * count
        self.address = _libc.mmap(None, self._length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, descriptor, 0)
        if self.address == ctypes.c_void_p(-1).value:
            raise _last_error()
        # Other threads may still use the memory while the interpreter exits.
        weakref.finalize(self, _libc.munmap, self.address, self._length).atexit = False

    @property
    def __array_interface__(self) -> dict[str, Any]:
        return {"data": (self.address, False), "shape": (self._length,), "typestr": "|u1", "version": 3}

    def segment(self, index: int) -> NDArray[np.uint8]:
        """Return the segment of the node's process number `index`."""
        return np.asarray(self)[index * self.nbytes : (index + 1) * self.nbytes]

    def populate(self, index: int) -> None:
        """Allocate the pages of a segment, which puts them on the caller's NUMA node. Raise OSError if that fails."""
        if _libc.madvise(self.address + index * self.nbytes, self.nbytes, _POPULATE_WRITE):
            if (error := _last_error()).errno != errno.EINVAL:
                raise error
            self.segment(index).fill(0)  # an older kernel


class Shared(NamedTuple):
    """The result of `share`.

    Attributes:
        block: The mapping, or None if any process of any node has failed.
        token: A random number that is the same in all processes, and identifies this allocation.
        problems: For each process, why it failed, or None.
    """

    block: SharedBlock | None
    token: int
    problems: list[str | None]


class _Offer(NamedTuple):
    problem: str | None
    address: bytes
    token: int

    def encode(self) -> bytes:
        return json.dumps([self.problem, self.address.hex(), self.token]).encode()

    @classmethod
    def decode(cls, message: bytes) -> _Offer:
        problem, address, token = json.loads(message)
        return cls(problem, bytes.fromhex(address), token)


def whole_pages(nbytes: int) -> int:
    """Round a size up to whole pages, and at least one."""
    return -(-max(1, nbytes) // mmap.PAGESIZE) * mmap.PAGESIZE


def shortage(nbytes: int, count: int, what: str) -> str | None:
    """Return an error message unless `nbytes` for each of `count` ranks fit into the available memory."""
    needed, available = (nbytes + RESERVE) * count, available_memory()
    if needed <= available:
        return None
    return (
        f"{what} takes {format_bytes(nbytes)} for each of {count} ranks on {socket.gethostname()}. With a reserve for "
        f"MPI this needs {format_bytes(needed)} of shared memory, but {format_bytes(available)} is available. Start "
        "fewer ranks per node, raise the job's memory limit, or do not use shared memory"
    )


def share(
    allgather: AllGather, rank: int, members: Sequence[int], nbytes: int, what: str, refusal: str | None = None
) -> Shared:
    """Allocate a block on every node, in two all-gathers. It exists in all processes or in none. Thread-safe.

    Args:
        allgather: Returns the argument of every process of the job, in rank order.
        rank: This process's rank.
        members: The ranks on this node, in the same order for each of them.
        nbytes: The least size of a segment, the same in all processes. No page belongs to two segments.
        what: Describes the allocation in error messages.
        refusal: This process's reason to make the allocation fail, if any.
    """
    nbytes, index, block = whole_pages(nbytes), members.index(rank), None
    problem = refusal or (None if index else shortage(nbytes, len(members), what))
    with ExitStack() as stack:
        address = b""
        try:
            if not problem:
                channel = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
                channel.bind("")  # the kernel chooses an unused abstract name
                channel.settimeout(HANDOVER_SECONDS)
                address = channel.getsockname()
                descriptor = -1 if index else _create(nbytes * len(members), stack)
        except OSError as error:
            problem = _failure(what, error)
        token = int.from_bytes(os.urandom(8)) >> 2  # 62 random bits
        offers = [*map(_Offer.decode, allgather(_Offer(problem, address, token).encode()))]
        if any(offer.problem for offer in offers):
            return Shared(None, offers[0].token, [offer.problem for offer in offers])
        try:
            if index:
                descriptor = _receive(channel, offers[members[0]], stack)
            else:
                _send(channel, descriptor, offers[rank], [offers[other].address for other in members[1:]])
            block = SharedBlock(descriptor, nbytes, len(members))
            block.populate(index)
        except OSError as error:
            problem = _failure(what, error)
        problems = [message.decode() or None for message in allgather((problem or "").encode())]
    return Shared(None if any(problems) else block, offers[0].token, problems)


def _last_error() -> OSError:
    return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _failure(what: str, error: OSError) -> str:
    return Failure.of(error, f"shared memory for {what} cannot be set up: {error}")


def create_anonymous(label: str) -> int:
    """Return the descriptor of a new, empty file in memory, or raise `OSError`. `label` shows in /proc."""
    create = getattr(_libc, "memfd_create", None)  # some builds of Python lack `os.memfd_create`
    if create is None:
        raise OSError(errno.ENOSYS, "the C library has no memfd_create")
    if (descriptor := create(label.encode(), 1)) < 0:  # MFD_CLOEXEC
        raise _last_error()
    return int(descriptor)


def _create(nbytes: int, stack: ExitStack) -> int:
    descriptor = create_anonymous("hpcdist")
    stack.callback(os.close, descriptor)
    os.ftruncate(descriptor, nbytes)
    return descriptor


def _send(channel: socket.socket, descriptor: int, own: _Offer, addresses: Sequence[bytes]) -> None:
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [descriptor]))]
    for address in addresses:
        try:
            channel.sendmsg([b"%d" % own.token], rights, 0, address)
        except OSError:  # that process reports the failure, and should not wait for its deadline
            with suppress(OSError):
                channel.sendto(b"%d" % own.token, address)


def _receive(channel: socket.socket, first: _Offer, stack: ExitStack) -> int:
    channel.connect(first.address)  # fails at once in another network namespace, and shuts out other senders
    while True:
        message, descriptors, _, _ = socket.recv_fds(channel, 32, 1, socket.MSG_CMSG_CLOEXEC)
        for descriptor in descriptors:
            stack.callback(os.close, descriptor)
        if message == b"%d" % first.token:
            if not descriptors:
                raise OSError(errno.EMFILE, "the memory's file descriptor was not delivered; check ulimit -n")
            return descriptors[0]
