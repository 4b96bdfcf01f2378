"""Random blocking calls of every collective, checked against NumPy. Used by the tests and by `random_calls.py`."""

import array
import functools
from dataclasses import dataclass, replace

import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist import algorithms
from hpcdist.kernels.reduce import HALF_FLOATS, HOST_DTYPES, LOGICAL, binary, ops_for

REDUCING = ("allreduce", "reduce", "reduce_scatter")
COLLECTIVES = (*REDUCING, "bcast", "allgather", "gather", "scatter", "alltoall")
PARTED = ("reduce_scatter", "allgather", "gather", "scatter", "alltoall")  # these can have unequal counts
LAYOUTS = ("plain", "plain", "plain", "offset", "strided", "reversed", "fortran", "unaligned", "buffer", "dlpack")
NUMPY = ("plain", "strided", "reversed", "fortran")  # compiled code takes these once a program exists
CONTIGUOUS = ("plain", "offset", "unaligned", "buffer", "dlpack")
RECORD = np.dtype([("a", "i2"), ("b", "S5")])  # 7 bytes; can be moved but not reduced
GUARD = 0xA5


@dataclass(frozen=True)
class Case:
    """The arguments of a call that are the same on all ranks. Layouts and in-place forms are drawn per rank."""

    collective: str
    count: int
    dtype: np.dtype = HOST_DTYPES["int64"]
    op: str = "sum"
    algorithm: str = "auto"
    root: int = 0
    unequal: bool = False
    seed: int = 0
    layouts: tuple = LAYOUTS
    planned: bool = False  # a plan needs contiguous layouts

    def again(self, **changes):
        return replace(self, seed=self.seed + 1, **changes)


def algorithms_of(collective, size):
    """Return the names of the algorithms that send messages."""
    if collective == "allreduce":
        return [*algorithms.ALLREDUCE, "one_shot", "two_shot:3"]
    if collective in ("reduce_scatter", "allgather"):
        return ["ring", "direct", "circulant", *["halving_doubling"] * (size & (size - 1) == 0)]
    return [*algorithms.BY_COLLECTIVE[collective]]


def draw(luck, size, largest=100_000):
    """Return a random case; `luck` must be in the same state on all ranks."""
    collective = luck.choice(COLLECTIVES + ("allreduce",) * 2)
    dtype = luck.choice([*HOST_DTYPES.values(), *[RECORD] * (collective not in REDUCING)])
    return Case(
        collective,
        luck.randrange(luck.choice([3, 2 * size, 600, 5000, largest])),
        dtype,
        luck.choice(ops_for(dtype)) if collective in REDUCING else "sum",
        luck.choice(["auto", luck.choice(algorithms_of(collective, size))]),
        luck.randrange(size),
        collective in PARTED and luck.random() < 0.4,
        luck.randrange(1 << 30),
    )


def values_of(case, size, count):
    """Return the inputs [size, count]. Floats are chosen so that sums and products are exact in any order."""
    luck, dtype = np.random.default_rng(case.seed), case.dtype
    if dtype.kind == "b":
        return luck.random((size, count)) < 0.5
    if case.collective not in REDUCING or dtype.kind in "iu":
        values = luck.integers(0, 256, (size, count * dtype.itemsize), np.uint8).view(dtype)
        return values * (luck.random((size, count)) < 0.7) if case.op in LOGICAL else values
    parts = (
        luck.choice([-2, -1, 1, 2], (2, size, count)) if case.op == "prod" else luck.integers(-14, 15, (2, size, count))
    )
    return (parts[0] + 1j * parts[1] if dtype.kind == "c" else parts[0]).astype(dtype)


def reduced(values, op):
    """Return the reduction of the rows of `values`, computed without any collective."""
    dtype, size = values.dtype, len(values)
    if op in LOGICAL:
        return binary(LOGICAL[op]).reduce(values != 0).astype(dtype)
    if op == "avg" and dtype.kind in "iu":
        total = values.astype(object).sum(axis=0)
        return (np.sign(total) * (abs(total) // size)).astype(dtype)
    if op == "avg":
        real = values.view(np.finfo(dtype).dtype) if dtype.kind == "c" else values
        wide = np.dtype(np.float32) if dtype in HALF_FLOATS else real.dtype
        return (real.astype(wide).sum(axis=0) / wide.type(size)).astype(real.dtype).view(dtype)
    return functools.reduce(binary(op), values)


class OnlyDlpack:
    """An array of another library, which offers nothing but DLPack."""

    def __init__(self, data):
        self.__dlpack__, self.__dlpack_device__ = data.__dlpack__, data.__dlpack_device__


class Argument:
    """An array argument in a given memory layout, surrounded by guard bytes."""

    def __init__(self, values, layout, shape):
        count, dtype = values.size, values.dtype
        skip = 64 + {"unaligned": 1, "offset": 3 * dtype.itemsize}.get(layout, 0)
        self._raw = np.full(skip + 2 * values.nbytes + 64, GUARD, np.uint8)
        flat = self._raw[skip : skip + 2 * values.nbytes].view(dtype)
        if layout == "fortran":
            self.view = flat[:count].reshape(shape, order="F")
        else:
            self.view = {"strided": flat[::2], "reversed": flat[:count][::-1]}.get(layout, flat[:count]).reshape(shape)
        self.view[...] = values.reshape(shape)
        self.passed = self.view
        if layout == "buffer" and dtype.kind in "biufc":
            self.passed = self.view.data
        if layout == "buffer" and dtype.char in array.typecodes and len(shape) == 1:
            self.passed = array.array(dtype.char, values.tobytes())
            self.view = np.frombuffer(self.passed, dtype)
            self._raw.fill(GUARD)
        if layout == "dlpack" and dtype.kind in "biufc" and np.from_dlpack(np.zeros(1)).flags.writeable:
            self.passed = OnlyDlpack(self.view)

    def values(self):
        """Return the elements in C order, after checking that no byte outside them has changed."""
        found = self.view.copy()
        self.view[...] = np.full(found.nbytes, GUARD, np.uint8).view(found.dtype).reshape(found.shape)
        assert (self._raw == GUARD).all(), "memory outside the array was written"
        return found.reshape(-1)


def assert_equal(found, wanted, case):
    if case.collective in REDUCING:  # a zero's sign depends on the order of operations
        np.testing.assert_array_equal(found, wanted)
    else:
        assert found.tobytes() == wanted.tobytes()


def _inputs_and_result(case, rank, size):
    """Return this rank's input, the result that it must get (None if it gets none), its part, and the keywords."""
    luck, name = np.random.default_rng(case.seed), case.collective
    if name == "alltoall":
        counts = np.full((size, size), case.count // size)
        if case.unequal:
            counts = luck.integers(0, 2 * case.count // size + 2, (size, size)) * (luck.random((size, size)) < 0.8)
        starts = np.cumsum(counts, axis=1) - counts
        values = values_of(case, size, counts.sum(axis=1).max())
        wanted = np.concatenate([values[peer, starts[peer, rank] :][: counts[peer, rank]] for peer in range(size)])
        how = {"counts": counts[rank].tolist(), "out_counts": counts[:, rank]} if case.unequal else {}
        return values[rank, : counts[rank].sum()], wanted, None, how
    count = case.count // size * size if name in ("gather", "scatter") else case.count
    cuts = [count * each // size for each in range(size + 1)]
    if case.unequal:
        cuts = [0, *sorted(luck.choice([0, count, *luck.integers(0, count + 1, 2 * size)], size - 1).tolist()), count]
    values, own = values_of(case, size, count), slice(cuts[rank], cuts[rank + 1])
    how = {"counts": np.diff(cuts).tolist()} if case.unequal else {}
    how |= {"root": case.root} if name in ("bcast", "reduce", "gather", "scatter") else {}
    if name in REDUCING:
        op = getattr(MPI, case.op.upper(), case.op) if (case.seed + rank) % 3 == 0 else case.op
        how["op"], wanted = op, reduced(values, case.op)
    elif name in ("bcast", "scatter"):
        wanted = values[case.root]
    else:
        wanted = np.concatenate([values[each, cuts[each] : cuts[each + 1]] for each in range(size)])
    wanted = wanted[own] if name in ("reduce_scatter", "scatter") else wanted
    return values[rank], None if name in ("reduce", "gather") and rank != case.root else wanted, own, how


def run(comm, case):
    """Make the call, and assert that its result is right and that it has changed nothing else."""
    rank, name = comm.rank, case.collective
    mine, wanted, own, how = _inputs_and_result(case, rank, comm.size)
    luck = np.random.default_rng([case.seed, rank])
    in_place = name not in ("gather", "scatter", "alltoall") and luck.random() < 0.5

    def argument(values):
        shape = (2, values.size // 2) if values.size % 2 == 0 and case.seed % 2 else (values.size,)
        return Argument(values, luck.choice(case.layouts), shape)

    mine = mine[own] if name == "gather" or (name == "allgather" and not in_place) else mine
    ignored = name in ("bcast", "scatter") and rank != case.root and not in_place
    buffer = None if ignored else argument(mine)
    out = None if in_place or wanted is None else argument(np.zeros_like(wanted))
    arrays, how = {"buffer": buffer and buffer.passed, "out": out and out.passed}, how | {"algorithm": case.algorithm}
    if case.planned:
        plan = hpcdist.plan(comm, collective=name, **arrays, **how)
        plan() if luck.random() < 0.5 else (plan.start(), plan.wait())
        plan.close()
        returned = (out or buffer) and (out or buffer).passed
    else:
        returned = getattr(hpcdist, name)(comm, **arrays, **how)
    if in_place and name == "reduce_scatter":
        if not case.planned:
            assert_equal(returned, wanted, case)
        assert_equal(buffer.values()[own], wanted, case)
    elif in_place and wanted is not None:
        assert returned is buffer.passed
        assert_equal(buffer.values(), wanted, case)
    else:
        if out:
            assert returned is out.passed
            assert_equal(out.values(), wanted, case)
        if buffer:
            assert buffer.values().tobytes() == mine.tobytes(), "the input was modified"


def run_collection(comm, seed):
    """All-reduce a list or dict of one form three times, with new arrays and ties, and compare with the MPI library."""
    shared, own = np.random.default_rng(seed), np.random.default_rng([seed, comm.rank])
    name, kind = shared.choice(["SUM", "MAX", "MIN", "PROD"]), [dict, list, tuple][shared.integers(3)]
    has_out = shared.random() < 0.4
    dtypes = shared.choice(["float32", "float64", "int32", "uint8"], shared.integers(1, 4))
    shapes = [(), (0,), (1,), (1,), (3, 2), (2, 3), (700,), *[((1 << 18) - 1,), (1 << 18,)] * (seed % 8 == 0)]
    forms = [(shapes[shared.integers(len(shapes))], shared.choice(dtypes)) for _ in range(shared.integers(12))]
    has_numbers = kind is not tuple and not has_out and shared.random() < 0.3

    def collection(members):
        return {f"m{key}": members[key] for key in own.permutation(len(members))} if kind is dict else kind(members)

    for _ in range(3):
        op = getattr(MPI, name) if own.random() < 0.5 else name.lower()
        order = "F" if own.random() < 0.15 else "C"  # only some ranks may take the fast path
        sources = [np.array(own.integers(0, 3, shape), dtype, order=order) for shape, dtype in forms]
        for number, form in enumerate(forms):
            if shared.random() < 0.3:
                sources[number] = sources[shared.choice([n for n in range(number + 1) if forms[n] == form])]
        wanted = [np.array(source, order="C") for source in sources]
        for total in wanted:
            comm.Allreduce(MPI.IN_PLACE, total, getattr(MPI, name))
        numbers = [[1, 0.5][own.integers(2)], np.float32(comm.rank)] * has_numbers
        targets = [np.empty_like(source) for source in sources] if has_out else sources
        buffer = collection(sources + numbers)
        hpcdist.allreduce(comm, buffer, op, out=collection(targets) if has_out else None)
        for target, total in zip(targets, wanted, strict=True):
            np.testing.assert_array_equal(target, total, strict=True)
        for key, number in enumerate(numbers, len(sources)):
            assert buffer[f"m{key}" if kind is dict else key] == comm.allreduce(number, getattr(MPI, name))
