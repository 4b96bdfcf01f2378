"""The NumPy reference of `algorithm="reproducible"`, and a comparison with it on generated arrays.

As a rank program, it checks all sizes up to 16 MiB on every number of ranks up to the job's: python canonical.py
"""

import itertools
import random

import numpy as np

import hpcdist
from hpcdist.kernels.reduce import HOST_DTYPES

FLOATS = [HOST_DTYPES[name] for name in ("float64", "float32", "float16", "bfloat16", "complex64", "complex128")]
COLLECTIVES = "allreduce", "reduce", "reduce_scatter"
ALGORITHMS = "reproducible", "reproducible:exchange", "reproducible:tree", "reproducible:blocks"
PERIOD = 1009  # of the elements; a prime, so that each value meets every position in a chunk or a vector


def canonical(arrays, combine=np.add):
    if len(arrays) == 1:
        return arrays[0]
    half = 1 << (len(arrays) - 1).bit_length() - 1
    return combine(canonical(arrays[:half], combine), canonical(arrays[half:], combine))


def expected(arrays, op):
    if op != "avg":
        return canonical(arrays, {"sum": np.add, "prod": np.multiply}[op])
    dtype, scale = arrays[0].dtype, 1 << (len(arrays) - 1).bit_length()
    real = [each.view(each.real.dtype) if dtype.itemsize > 2 else each.astype(np.float32) for each in arrays]
    mean = canonical([each / scale for each in real]) / (len(arrays) / scale)
    return mean.view(dtype) if dtype.itemsize > 2 else mean.astype(dtype)


def values(size, dtype, seed):
    """Return one period for each rank, of magnitudes that make the order of a sum matter."""
    generator = np.random.default_rng(seed)
    numbers = generator.standard_normal((size, PERIOD, 2)) * 2.0 ** generator.integers(-3, 2, (size, PERIOD, 2))
    return list((numbers.view(complex) if dtype.kind == "c" else numbers)[..., 0].astype(dtype))


def check(comm, collective, count, dtype, op="sum", algorithm="reproducible", plan=None, put=np.array, get=np.asarray):
    """Compare a blocking call with the reference, or a plan with the options `plan`."""
    periods, root = values(comm.size, dtype, count), count % comm.size
    x, wanted = put(np.resize(periods[comm.rank], count)), np.resize(expected(periods, op), count)
    options = {"op": op, "algorithm": algorithm} | ({"root": root} if collective == "reduce" else {})
    if plan is None:
        getattr(hpcdist, collective)(comm, x, **options)
    else:
        made = hpcdist.plan(comm, x, collective=collective, **options, **plan)
        made()
        made.close()
    got = get(x)
    if collective == "reduce_scatter":
        got, wanted = (hpcdist.own_part(each, comm.rank, comm.size) for each in (got, wanted))
    is_right = got.tobytes() == wanted.tobytes() or (collective == "reduce" and comm.rank != root)
    assert all(comm.allgather(is_right)), (comm.size, collective, count, dtype, op, algorithm, plan)


def check_drawn(comm, luck, largest, **options):
    dtype, collective = luck.choice(FLOATS), luck.choice(COLLECTIVES)
    op = luck.choice(["sum", "sum", "avg", *["prod"] * (dtype.kind != "c")])
    algorithm = luck.choice([*ALGORITHMS, ALGORITHMS[0], *["reproducible:blocks+3"] * (collective == "allreduce")])
    plan = luck.choice([None, None, {}, {"segment_nbytes": 4096}])
    check(comm, collective, int(largest ** luck.random()), dtype, op, algorithm, plan, **options)


if __name__ == "__main__":
    from mpi4py import MPI

    world, checked = MPI.COMM_WORLD, 0
    for size in range(1, world.size + 1):
        if comm := world.Split(0 if world.rank < size else MPI.UNDEFINED):
            for dtype, power in itertools.product(FLOATS, range(25)):
                if count := (1 << power) // dtype.itemsize:
                    check(comm, COLLECTIVES[(power + size) % 3], count - (count > 2) * (power % 2), dtype)
                    checked += 1
            for seed in range(30):
                check_drawn(comm, random.Random(f"{size}/{seed}"), 100_000)
            comm.Free()
        hpcdist.barrier(world)
    if world.rank == 0:
        print("checked", checked)
