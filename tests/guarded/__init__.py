"""A simulated device for tests, which exposes the memory and synchronization bugs that would occur on a GPU.

Device memory is an in-memory file that is mapped twice. The address that an array exposes is inaccessible (SIGSEGV in
this process, EFAULT in system calls), and the device works through a second, hidden mapping. GUARDED_AWARE=1 makes the
exposed address accessible, as device memory is to a CUDA-aware MPI. Each stream has a thread that runs its work after
random delays (seeded by GUARDED_SEED) and poisons each output before writing it. New and freed memory is poisoned too.
Arrays behave like CuPy arrays and reject the same operations.

    guarded.install()                             # register these arrays with hpcdist.device
    x = guarded.put(np.arange(5.0))
    x += 1                                        # runs asynchronously on the current stream
    guarded.slow(guarded.current(), seconds=0.1)  # delays all later work on the stream
    x.get()                                       # synchronizes with the current stream only
    guarded.peek(x)                               # reads memory without synchronizing
"""

from guarded.accelerator import SIMULATED, Simulated, install
from guarded.array import GuardedArray, empty, peek, pool_array, put, zeros
from guarded.memory import AWARE
from guarded.streams import DeviceFault, Event, Stream, current, slow, stream

__all__ = [
    "AWARE",
    "SIMULATED",
    "DeviceFault",
    "Event",
    "GuardedArray",
    "Simulated",
    "Stream",
    "current",
    "empty",
    "install",
    "peek",
    "pool_array",
    "put",
    "slow",
    "stream",
    "zeros",
]
