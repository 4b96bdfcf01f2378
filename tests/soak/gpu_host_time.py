"""Measure the host's time for an all-reduce of a CuPy array, against a stand-in for the GPU and the other ranks.

All ranks set a case up on the emulation. Then the last rank repeats it alone, while every call of CUDA and MPI returns
at once; see `cuda_emulation/library/stand_in.cpp`. `make bench-gpu-host` runs this on 8 ranks.
"""

import argparse
import ctypes
import os
import statistics
import time
from functools import partial
from itertools import product
from pathlib import Path

import hpcdist
from hpcdist.util.sizes import format_bytes
from soak import reports

hpcdist.select_gpu()

import cupy  # noqa: E402
from mpi4py import MPI  # noqa: E402

from hpcdist.collectives.call import blocking  # noqa: E402
from hpcdist.transport import mpi as transports  # noqa: E402

# Microseconds of the host in a real driver or MPI library, in the order of the stand-in's counters. The prices of the
# first four come from public bug reports and benchmarks of other projects; the last two are assumptions.
PRICES = {"launch": 3.0, "copy": 2.5, "event call": 0.25, "device message": 1.5, "host message": 0.3, "MPI_Test": 0.1}
SHAPES = {"8 GPUs": (8, 8), "6 GPUs": (6, 6), "2 x 4 GPUs": (8, 4)}  # ranks, and ranks per node
SIZES = (4 << 10, 1 << 20, 25 << 20, 256 << 20)
ALGORITHMS = ("ring", "halving_doubling", "binary_blocks")
REPEATS = 2000

LIBRARY = ctypes.CDLL("libcuda.so.1")
STANDS_IN = ctypes.c_int.in_dll(LIBRARY, "emulation_stands_in")
CALLS = (ctypes.c_long * len(PRICES)).in_dll(LIBRARY, "emulation_calls")


def route_messages_through_the_stand_in():
    real = transports.native_library()
    names = "isend", "irecv", "test", "get_count"
    (ctypes.c_void_p * len(names)).in_dll(LIBRARY, "emulation_mpi")[:] = [getattr(real, name) for name in names]
    addresses = {name: ctypes.cast(getattr(LIBRARY, f"stand_in_{name}"), ctypes.c_void_p).value for name in names}
    transports.native_library = lambda: real._replace(**addresses)
    blocking._share_memory = lambda *_: (None, "the stand-in answers only messages")


def measure(call, has_device_messages):
    """Return the microseconds of hpcdist's own work, and the price of its calls."""
    STANDS_IN.value = 1 + has_device_messages
    before = [*CALLS]
    call()
    price = sum((after - earlier) * each for after, earlier, each in zip(CALLS, before, PRICES.values(), strict=True))
    times = []
    for _ in range(REPEATS):
        began = time.perf_counter_ns()
        call()
        times.append(time.perf_counter_ns() - began)
    STANDS_IN.value = 0
    return statistics.quantiles(times, n=10)[0] / 1e3, price


def sleep_until_all_arrive(comm):
    request = comm.Ibarrier()
    while not request.Test():
        time.sleep(0.02)


def rows_of(shape, comm):
    """Yield the cases of a shape with their times, on the last rank."""
    for nbytes, path, algorithm in product(reversed(SIZES), ("auto", "aware", "staged"), ALGORITHMS):
        if algorithm == "binary_blocks" and comm.size.bit_count() == 1:  # it is halving-doubling then
            continue
        os.environ["HPCDIST_PATH"] = path
        array = cupy.zeros(nbytes // 4, cupy.float32)
        call = partial(hpcdist.allreduce, comm, array, algorithm=algorithm)
        call()
        with hpcdist.plan(comm, array, algorithm=algorithm) as plan:
            name = plan.path if plan.path == plan.node_path else f"{plan.node_path} and {plan.path}"
            if comm.rank == comm.size - 1:
                times = [measure(each, plan.path != "staged") for each in (plan, call)]
                yield shape, format_bytes(nbytes), name, algorithm, times
            sleep_until_all_arrive(comm)


def write(rows, folder):
    ratios = [[(own + price) / price for own, price in row[-1]] for row in rows]
    plan, call = (statistics.median(column) for column in zip(*ratios, strict=True))
    lines = reports.heading("The host's time for GPU all-reduces, against a stand-in", "make bench-gpu-host")
    prices = ", ".join(f"{name} {price:g} us" for name, price in PRICES.items())
    lines += [
        f"Median ratio: **{plan:.2f}** for a plan, **{call:.2f}** for a blocking call. No GPU took part.",
        "",
        f"`own` is the 10th percentile of {REPEATS} calls, in which CUDA and MPI return at once. `calls` is what",
        f"those calls would cost the host, at these prices: {prices}. The ratio is (own + calls) / calls.",
        "",
    ]
    columns = ["Ranks", "Size", "Path", "Algorithm"]
    columns += [f"{way}: {what}" for way in ("Plan", "Blocking") for what in ("own (us)", "calls (us)", "ratio")]
    cells = [
        [*case, *(text for own, price in times for text in (f"{own:.1f}", f"{price:.1f}", f"{1 + own / price:.2f}"))]
        for *case, times in rows
    ]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "report.md").write_text("\n".join(lines + reports.table(columns, cells)))
    print(lines[-5])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    folder = parser.parse_args().out
    os.environ |= {"HPCDIST_CUDA_AWARE": "1", "HPCDIST_GPU_EXECUTOR": "compiled"}
    route_messages_through_the_stand_in()
    world = MPI.COMM_WORLD
    rows = []
    for shape, (ranks, per_node) in SHAPES.items():
        os.environ["HPCDIST_TOPOLOGY"] = f"node={per_node}"
        takes_part = world.rank >= world.size - ranks
        comm = world.Split(0 if takes_part else MPI.UNDEFINED)
        if takes_part:
            rows += rows_of(shape, comm)
            hpcdist.release(comm)
        sleep_until_all_arrive(world)
    if world.rank == world.size - 1:
        write(rows, folder)


if __name__ == "__main__":
    main()
