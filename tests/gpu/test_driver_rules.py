"""The emulation follows a real driver's rules for addresses, IPC mappings, copies and UCX's hooks."""

import os
import random
import subprocess
import sys
from itertools import pairwise

import cuda_emulation
import numpy as np
import pytest
from gpus import GPU, cupy, needs_two_gpus, peek

from hpcdist.device import driver
from hpcdist.launch import ucx
from hpcdist.util.launcher_variables import singleton_environment

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample, pytest.mark.ranks(2), cuda_emulation.only]

runtime = cupy.cuda.runtime
MIB = 1 << 20
BLOCK = 2 * MIB
LARGE = 70 * MIB  # more than the gaps that earlier tests leave

UNDER_UCX = """
import ctypes
import cupy

early = cupy.cuda.Memory(4 << 20)
from mpi4py import MPI

def is_cached(address):
    lookup = ctypes.CDLL("libucs.so.0").ucs_memtype_cache_lookup
    status = ctypes.c_int8(lookup(ctypes.c_void_p(address), ctypes.c_size_t(1), ctypes.create_string_buffer(256))).value
    return {0: True, -12: False}[status]  # a disabled cache has a third status

late = cupy.cuda.Memory(4 << 20)
assert is_cached(early.ptr) and is_cached(late.ptr)
sent, received = (cupy.ndarray(1 << 20, "f", cupy.cuda.MemoryPointer(each, 0)) for each in (early, late))
sent.fill(3)
cupy.cuda.Device().synchronize()
MPI.COMM_SELF.Sendrecv(sent, 0, recvbuf=received)
assert (received.get() == 3).all()
for allocate in (cupy.cuda.Memory, cupy.cuda.ManagedMemory, cupy.cuda.malloc_async):
    address = (memory := allocate(64 << 20)).ptr
    assert is_cached(address), allocate
    del memory
    assert not is_cached(address), allocate
"""


class Peer:
    """Allocations of the other rank. Both ranks make the same calls."""

    def __init__(self, comm):
        self.comm = comm
        self.own = []

    def allocate(self, nbytes):
        """Allocate on both ranks. Return the other rank's address and IPC handle."""
        self.own.append(memory := cupy.cuda.Memory(nbytes))
        return self.comm.sendrecv((memory.ptr, runtime.ipcGetMemHandle(memory.ptr)), 1 - self.comm.rank)

    def free_last(self):
        self.comm.Barrier()
        self.own.pop()
        self.comm.Barrier()

    def start_block(self):
        """Fill the gaps in this rank's blocks, so that the next allocation of 1 MiB begins a new one."""
        while True:
            first, second = cupy.cuda.Memory(MIB), cupy.cuda.Memory(MIB)
            if first.ptr % BLOCK == 0 and second.ptr == first.ptr + MIB:
                return
            self.own.append(first)
            del second


@pytest.fixture
def peer(comm):
    yield (made := Peer(comm))
    comm.Barrier()
    made.own.clear()


def status_of_opening(handle):
    status, address = driver.open_handle(handle)
    if not status:
        runtime.ipcCloseMemHandle(address)
    return status


@pytest.mark.parametrize("nbytes", [512, MIB, MIB + 1, LARGE])
def test_a_freed_address_is_reused(nbytes):
    assert len({cupy.cuda.Memory(nbytes).ptr for _ in range(3)}) == 1


def test_live_allocations_never_overlap_and_small_ones_stay_within_a_block():
    rng = random.Random(0)
    live = []
    for _ in range(200):
        live.append(cupy.cuda.Memory(int(2 ** rng.uniform(8, 22.5))))
        assert live[-1].ptr % BLOCK == 0 or live[-1].ptr % BLOCK + live[-1].size <= BLOCK
        if len(live) > 12:
            live.pop(rng.randrange(len(live)))
        ranges = sorted((each.ptr, each.ptr + each.size) for each in live)
        assert all(end <= begin for (_, end), (begin, _) in pairwise(ranges))


@pytest.mark.parametrize("nbytes", [LARGE, LARGE - 2 * BLOCK])
def test_a_reused_address_cannot_be_mapped_until_the_old_mapping_is_closed(peer, nbytes):
    address, old = peer.allocate(LARGE)
    _, mapped = driver.open_handle(old)
    assert driver.open_handle(old) == (0, mapped)
    peer.free_last()
    reused, new = peer.allocate(nbytes)
    assert reused == address
    _, elsewhere = peer.allocate(LARGE + 4 * BLOCK)
    with cuda_emulation.counting() as counted:
        for _ in range(2):
            assert status_of_opening(new) == 208
            runtime.ipcCloseMemHandle(mapped)
        assert (status_of_opening(new), status_of_opening(elsewhere)) == (0, 0)
    assert counted["already_mapped"] == 2


@pytest.mark.parametrize(("has_neighbour", "status"), [(True, 0), (False, 208)])
def test_a_small_allocation_conflicts_only_after_its_whole_block_was_freed(peer, has_neighbour, status):
    peer.start_block()
    if has_neighbour:
        peer.allocate(MIB)
    address, old = peer.allocate(MIB)
    _, mapped = driver.open_handle(old)
    peer.free_last()
    reused, new = peer.allocate(MIB)
    assert (reused, status_of_opening(new)) == (address, status)
    runtime.ipcCloseMemHandle(mapped)


@needs_two_gpus
@pytest.mark.usefixtures("selects_other_gpus")
def test_each_gpu_has_its_own_blocks_and_mappings(peer):
    _, old = peer.allocate(LARGE)
    _, mapped = driver.open_handle(old)
    peer.free_last()
    _, new = peer.allocate(LARGE)
    here = cupy.cuda.Memory(512)
    with cupy.cuda.Device(int(not GPU.number)):
        assert cupy.cuda.Memory(512).ptr // BLOCK != here.ptr // BLOCK
        assert status_of_opening(new) == 0
    assert status_of_opening(new) == 208
    runtime.ipcCloseMemHandle(mapped)


def test_the_handle_of_freed_memory_cannot_be_opened(peer):
    _, handle = peer.allocate(LARGE)
    peer.free_last()
    assert status_of_opening(handle) == 1  # cudaErrorInvalidValue


def test_a_blocking_copy_to_the_device_returns_before_it_is_complete():
    array = cupy.zeros(8, "f")
    ones = np.ones(8, "f")
    cupy.cuda.Device().synchronize()
    with cuda_emulation.held(cupy.cuda.Stream.null):
        runtime.memcpy(array.data.ptr, ones.ctypes.data, ones.nbytes, runtime.memcpyHostToDevice)
        assert not peek(array).any()
    assert array.get().all()


@pytest.mark.skipif(not ucx.folder(), reason="needs the UCX wheel")
def test_ucx_sees_every_allocation_with_its_default_settings():
    inherited = singleton_environment(os.environ).items()
    variables = {name: value for name, value in inherited if not name.startswith(("OMPI_MCA", "MPI4PY", "UCX_"))}
    variables |= {**ucx.SELECT_UCX, "LD_LIBRARY_PATH": str(ucx.folder())}
    variables["EMULATED_CUDA_AWARE_MPI"] = "0"  # UCX finds earlier allocations only if the host cannot read them
    done = subprocess.run([sys.executable, "-c", UNDER_UCX], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
