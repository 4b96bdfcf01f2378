"""PyTorch on this rank's GPU, real or emulated. Without its CUDA build, importing this skips the test module."""

from contextlib import contextmanager

import gpus
import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch")
if not torch.cuda.is_available():
    pytest.skip("needs PyTorch's CUDA build", allow_module_level=True)

WORLD = MPI.COMM_WORLD
RANK, SIZE = WORLD.rank, WORLD.size
TOTAL = SIZE * (SIZE + 1) // 2
_STREAMS = []  # PyTorch's allocator remembers them

torch.backends.cudnn.deterministic = True
torch.backends.cudnn.allow_tf32 = False


def slow(stream, seconds=0.1):
    """Delay later work on one of PyTorch's streams."""
    gpus.slow(gpus.GPU.foreign_stream(stream.cuda_stream), seconds)


@contextmanager
def late_stream(seconds=0.1):
    """Make a side stream current whose work starts late, so that a missing wait shows with every seed."""
    before, stream = torch.cuda.current_stream(), torch.cuda.Stream()
    stream.wait_stream(before)
    slow(stream, seconds)
    with torch.cuda.stream(stream):
        yield stream
    before.wait_stream(stream)


def values(tensor):
    """Return the distinct values of a tensor, as the current stream sees them."""
    return set(tensor.cpu().flatten().tolist())


def peek(tensor):
    """Return them without waiting for any stream."""
    with torch.cuda.stream(torch.cuda.Stream()):
        return values(tensor)


@contextmanager
def expandable_segments():
    """Allocate tensors that CUDA IPC cannot share."""
    torch.cuda.empty_cache()
    torch._C._accelerator_setAllocatorSettings("expandable_segments:True")
    try:
        _STREAMS.append(gpus.GPU.stream())  # unlike a stream of PyTorch's pool, it has no segments yet
        with torch.cuda.stream(torch.cuda.ExternalStream(_STREAMS[-1].raw.ptr)):
            yield
    finally:
        torch._C._accelerator_setAllocatorSettings("expandable_segments:False")
