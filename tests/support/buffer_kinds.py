"""Collectives on each kind of host memory, for networks that register the memory of their messages."""

import ctypes
import tempfile
from functools import partial

import numpy as np

import hpcdist

COUNT = 6 << 12  # of int32; 2 and 3 ranks divide it
ALGORITHMS = ("auto", "ring", "halving_doubling", "binary_blocks")
OTHER_COLLECTIVES = ("bcast", "reduce", "reduce_scatter", "allgather", "gather", "scatter", "alltoall")


def values_of(rank):
    return np.arange(COUNT, dtype=np.int32) * (rank + 1)


def mapped_twice(values):
    """Return a read-only and a writable map of one file with `values`."""
    with tempfile.TemporaryFile() as file:
        values.tofile(file)
        return [np.memmap(file, values.dtype, mode) for mode in ("r", "r+")]


def read_only_buffers(values):
    mapped, _ = mapped_twice(values)
    return {
        "read-only map": mapped,
        "read-only ndarray": np.frombuffer(mapped, values.dtype),
        "read-only memoryview": memoryview(mapped),
        "bytes": np.frombuffer(values.tobytes(), values.dtype),
    }


def writable_buffers(comm):
    return {
        "ordinary": np.empty(COUNT, np.int32),
        "hpcdist.empty": hpcdist.empty(COUNT, np.int32, comm),
        "writable map": mapped_twice(values_of(0))[1],
        "unaligned": np.empty(4 * COUNT + 1, np.uint8)[1:].view(np.int32),
        "strided": np.empty(2 * COUNT, np.int32)[::2],
    }


def called_writable(array):
    """Return a view of a read-only array that claims to be writable. The caller must keep `array` alive."""
    return np.frombuffer((ctypes.c_char * array.nbytes).from_address(array.ctypes.data), array.dtype)


def expected(comm, collective):
    """Return this rank's result for the inputs `values_of` and the root 0, or None if it gets none."""
    inputs = np.stack([values_of(rank) for rank in range(comm.size)])
    parts = inputs.reshape(comm.size, comm.size, -1)[:, comm.rank]
    total = inputs.sum(0, np.int32)
    is_root = comm.rank == 0
    return {
        "allreduce": total,
        "bcast": None if is_root else inputs[0],
        "reduce": total if is_root else None,
        "reduce_scatter": parts.sum(0, np.int32),
        "allgather": inputs.ravel(),
        "gather": inputs.ravel() if is_root else None,
        "scatter": parts[0],
        "alltoall": parts.ravel(),
    }[collective]


def _space_for(result):
    return None if result is None else np.zeros_like(result)


def _check_call(comm, buffer, result, collective, algorithm):
    out = _space_for(result)
    getattr(hpcdist, collective)(comm, buffer, out=out, algorithm=algorithm)
    assert np.array_equal(out, result)


def _check_in_place(comm, buffer, allreduce, algorithm):
    buffer[:] = values_of(comm.rank)
    allreduce(comm, buffer, algorithm=algorithm)
    assert np.array_equal(buffer, expected(comm, "allreduce"))


def _check_plan(comm, result, collective, algorithm):
    """Run a plan on a read-only map twice, and change the file in between."""
    buffer, file = mapped_twice(np.ones(COUNT, np.int32))
    out = _space_for(result)
    with hpcdist.plan(comm, buffer, out, collective=collective, algorithm=algorithm) as plan:
        plan()
        file[:] = values_of(comm.rank)
        plan.start()
        plan.wait()
    assert np.array_equal(out, result)


def _check_dropin(comm, buffer, result, collective):
    out = _space_for(result)
    name = "Reduce_scatter_block" if collective == "reduce_scatter" else collective.capitalize()
    arguments = [buffer if comm.rank == 0 else out] if collective == "bcast" else [buffer, out]
    getattr(hpcdist.wrap(comm, always=True), name)(*arguments)
    assert np.array_equal(out, result)


def _check_reshard(comm, buffer):
    """Pass each rank's rows to the next rank, through the graph executor."""
    ranks = [*range(comm.size)]
    layouts = (hpcdist.Layout.sharded(COUNT * comm.size, order) for order in (ranks, [*ranks[1:], 0]))
    assert np.array_equal(hpcdist.reshard(comm, buffer, *layouts), values_of(ranks[comm.rank - 1]))


def checks(comm):
    """Yield (name, collective function) for each case. Read-only buffers meet the programs that others have cached."""
    from hpcdist import explicit  # importing it starts MPI

    writable = writable_buffers(comm)
    for kind, buffer in writable.items():
        for algorithm in ALGORITHMS:
            yield f"in place, {algorithm}, {kind}", partial(_check_in_place, comm, buffer, hpcdist.allreduce, algorithm)
            if algorithm != "auto" and kind != "strided":
                check = partial(_check_in_place, comm, buffer, explicit.allreduce, algorithm)
                yield f"explicit, {algorithm}, {kind}", check
        buffer[:] = values_of(comm.rank)
    buffers = writable | read_only_buffers(values_of(comm.rank))
    yield "reshard, read-only map", partial(_check_reshard, comm, buffers["read-only map"])
    for collective in ("allreduce", *OTHER_COLLECTIVES):
        result = expected(comm, collective)
        algorithms = ALGORITHMS if collective == "allreduce" else ["auto"]
        for algorithm in (*algorithms, "mpi"):
            case = result, collective, algorithm
            for kind, buffer in buffers.items():
                yield f"{collective}, {algorithm}, {kind}", partial(_check_call, comm, buffer, *case)
            yield f"{collective}, {algorithm}, plan", partial(_check_plan, comm, *case)
        for kind in ("ordinary", "read-only map", "read-only memoryview"):
            yield f"{collective}, drop-in, {kind}", partial(_check_dropin, comm, buffers[kind], result, collective)
