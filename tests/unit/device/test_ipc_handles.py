"""The parts of the CUDA backend that need no CuPy: IPC handles, and the recognition of arrays. See also tests/gpu."""

import os
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest

from hpcdist.device import accelerator_of, problem_with
from hpcdist.device.ipc_handles import IpcAllocation, MappingCache, token

MINE = IpcAllocation(b"a" * 16, 7, 0x1000, 0x200, bytes(range(64)), "0000:3B:00.0")


def test_allocation_descriptor_round_trips_through_pack():
    assert IpcAllocation.unpack(MINE.pack()) == MINE
    assert len(MINE.pack()) < 160
    assert not MINE.own
    assert replace(MINE, process=token(os.getpid())).own


def test_process_token_differs_after_a_fork():
    program = """
import os
from hpcdist.device.ipc_handles import token
print(token(os.getpid()).hex(), flush=True)
if os.fork() == 0: print(token(os.getpid()).hex())
else: os.wait(); print(token(os.getpid()).hex())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    one, child, again = done.stdout.split()
    assert one == again != child


@pytest.mark.parametrize(
    ("change", "stale"),
    [
        ({"number": 8}, True),
        ({"number": 8, "base": 0x11FF}, True),
        ({"number": 8, "base": 0xF00, "nbytes": 0x101}, True),
        ({"number": 8, "base": 0x1200}, False),
        ({"number": 8, "base": 0xF00, "nbytes": 0x100}, False),
        ({"number": 8, "process": b"b" * 16}, False),
        ({"number": 8, "device": "0000:5E:00.0"}, False),
    ],
)
def test_overlapping_allocation_closes_the_stale_mapping(change, stale):
    calls = []
    opened = MappingCache(
        lambda allocation: calls.append(("open", allocation.number)) or allocation.number,
        lambda at: calls.append(("close", at)),
    )
    kept = [opened.mapping(MINE), *(opened.mapping(replace(MINE, **change)) for _ in range(2))]
    assert [mapping.address for mapping in kept] == [7, 8, 8]
    assert calls == [("open", 7), *([("close", 7)] if stale else []), ("open", 8)]


# ---- finding the device of an array


class Torch:
    """A tensor of another library."""

    __cuda_array_interface__ = property(lambda self: {"shape": (3,)})


def test_only_cupy_arrays_resolve_to_a_gpu():
    for other in (np.zeros(3), np.float32(1), [1.0], None, Torch()):
        assert accelerator_of(other) is None


def test_error_for_a_device_array_that_cannot_be_viewed_mentions_cupy():
    assert "check that CuPy is installed and that cupy.asarray(x) works" in problem_with("x", Torch(), True)


def test_device_package_imports_neither_cupy_nor_mpi4py():
    program = """
import sys
import numpy
import hpcdist.device, hpcdist.device.cuda, hpcdist.device.local
class Torch: __cuda_array_interface__ = {}
for array in (numpy.zeros(3), Torch()):
    assert hpcdist.device.accelerator_of(array) is None
    hpcdist.device.problem_with("x", array, True)
print([name for name in sys.modules if name.partition(".")[0] in ("cupy", "mpi4py")])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100, check=True)
    assert done.stdout.strip() == "[]"
