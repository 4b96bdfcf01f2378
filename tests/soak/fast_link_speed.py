"""Time the three algorithms against Open MPI's all-reduce in C, on two ranks that pose as RDMA nodes.

`make bench-fast-links` starts it with the variables that it needs.
"""

import ctypes
import sys
import timeit
from functools import partial
from pathlib import Path

import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist import explicit
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness.c_loop import allreduce_loop
from hpcdist.tools.bench.harness.report import ratio
from hpcdist.util.sampling import digits
from soak import reports

COMM = MPI.COMM_WORLD
ROUNDS = 40
SIZES = {"1 KiB": 1, "64 KiB": 64, "256 KiB": 256, "1 MiB": 1024, "4 MiB": 4096, "25 MiB": 25600}
# Values of coll_tuned_allreduce_algorithm.
OPEN_MPI = {"default": 0, "ring": 4, "segmented ring": 5, "Rabenseifner": 6}


def comm_with_algorithm(number):
    """Return a communicator whose `Allreduce` is fixed. Open MPI reads the variable when it creates one."""
    mpi = ctypes.CDLL(MPI.__file__)
    index, unused, handle = ctypes.c_int(), ctypes.c_int(), ctypes.c_void_p()
    assert mpi.MPI_T_init_thread(MPI.Query_thread(), ctypes.byref(unused)) == 0
    assert mpi.MPI_T_cvar_get_index(b"coll_tuned_allreduce_algorithm", ctypes.byref(index)) == 0
    assert mpi.MPI_T_cvar_handle_alloc(index, None, ctypes.byref(handle), ctypes.byref(unused)) == 0
    assert mpi.MPI_T_cvar_write(handle, ctypes.byref(ctypes.c_int(number))) == 0
    return COMM.Dup()


def bare_mpi4py(array):
    low, high = array[: array.size // 2], array[array.size // 2 :]
    own, other, peer = (high, low, 0) if COMM.rank else (low, high, 1)
    arrived = np.empty_like(own)
    COMM.Sendrecv(other, peer, 0, arrived, peer)
    own += arrived
    COMM.Sendrecv(own, peer, 0, other, peer)


def both_phases(scatter_reduce, all_gather, array):
    scatter_reduce(COMM, array)
    all_gather(COMM, array)


def calls_on(array):
    calls = {}
    for name, phases in explicit.ALGORITHMS.items():
        calls[f"`{name}`, plan"] = hpcdist.plan(COMM, array, algorithm=name)
        calls[f"`{name}`, average"] = hpcdist.plan(COMM, array, algorithm=name, op="avg")
        calls[f"`{name}`, whole messages"] = hpcdist.plan(COMM, array, algorithm=name, segment_nbytes=0)
        calls[f"`{name}`, blocking call"] = partial(hpcdist.allreduce, COMM, array, algorithm=name)
        calls[f"`{name}`, explicit phases"] = partial(both_phases, *phases, array)
        calls[f"`{name}`, `explicit.allreduce`"] = partial(explicit.allreduce, COMM, array, name)
    return calls | {"Bare mpi4py": partial(bare_mpi4py, array)}


def column(kib, peers):
    """Return the cells of one size, by row."""
    array = np.empty(kib * 256, np.float32)
    loops = {name: timeit.Timer(call).timeit for name, call in calls_on(array).items()}
    loops |= {name: allreduce_loop(comm, array) for name, comm in peers.items()}
    for name, loop in loops.items():
        array[:] = np.arange(array.size) % 1000 * (1 + 2 * COMM.rank)
        loop(1)
        assert (array == np.arange(array.size) % 1000 * (2 if "average" in name else 4)).all(), name
    array[:] = 0
    repeats = min(200, max(1, 8192 // kib))
    batches = {name: partial(loop, repeats) for name, loop in loops.items()}
    seconds = paired(COMM, batches, ROUNDS, fill=0, before=lambda name: loops[name](1))  # warms the caches
    fastest = min((seconds[name] for name in peers), key=np.median)
    cells = {f"C, {name}" if name in peers else name: ratio(own, fastest) for name, own in seconds.items()}
    return cells | {"The fastest in C, us": digits(1e6 * np.median(fastest) / repeats)}


def main(report):
    peers = {name: comm_with_algorithm(number) for name, number in OPEN_MPI.items()}
    comm_with_algorithm(0)
    columns = [column(kib, peers) for kib in SIZES.values()]
    if COMM.rank == 0:
        lines = reports.heading("The three algorithms against C on a fast link", "make bench-fast-links")
        lines.append(
            f"All cases alternate on one float32 array for {ROUNDS} rounds. Figures are times over that of the fastest "
            "algorithm in C: medians, with the 10th to 90th percentile of the paired ratios.\n"
        )
        lines += reports.table(["Case", *SIZES], ([name, *(cells[name] for cells in columns)] for name in columns[0]))
        print(*lines, sep="\n")
        Path(report).write_text("\n".join(lines))


if __name__ == "__main__":
    main(*sys.argv[1:])
