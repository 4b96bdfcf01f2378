"""Checks of the steps with several partners, for host and device arrays."""

import numpy as np

import hpcdist
from hpcdist.transport.mpi import transport_of
from support.buffers import bits

DTYPES_AND_OPS = [("float32", "sum"), ("float64", "avg"), ("float16", "sum"), ("float16", "avg"), ("float32", "max")]


def on_nodes(comm, per_node=1):
    """Make the ranks of a new communicator pose as nodes."""
    transport_of(comm).topology = tuple(rank // per_node for rank in range(comm.size))


def values_of(rank, count, dtype):
    """Return numbers whose sum shows its order, and zeros whose maximum shows that of the operands."""
    generator = np.random.default_rng([rank, count])
    values = generator.standard_normal(count) * 10.0 ** generator.integers(-2, 3, count)
    values[::5] = generator.choice([0.0, -0.0], len(values[::5]))
    return values.astype(dtype)


def planned(comm, array, op, algorithm, **options):
    """Return the bits of a plan's result."""
    out = array.copy()
    with hpcdist.plan(comm, out, op=op, algorithm=algorithm, **options) as plan:
        plan()
    return bits(out if isinstance(out, np.ndarray) else out.get())


def called(comm, array, op, algorithm):
    """Return the bits of a blocking call's result, which must not depend on whether it works in place."""
    out = hpcdist.allreduce(comm, array, op=op, algorithm=algorithm, out=array.copy())
    in_place = hpcdist.allreduce(comm, array.copy(), op=op, algorithm=algorithm)
    results = [bits(each if isinstance(each, np.ndarray) else each.get()) for each in (out, in_place)]
    assert np.array_equal(*results)
    return results[0]
