"""Rank program of the all-reduce benchmarks: `python -m hpcdist.tools.bench.allreduce.cases TASK`.

TASK is a JSON file that lists buffer sizes and cases. A case is an operation to time, such as an hpcdist algorithm or
`MPI_Allreduce`. At each size, the ranks verify the result of every case and then time the cases in alternation.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from mmap import PAGESIZE
from pathlib import Path
from typing import Any, Self

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.call import calls
from hpcdist.collectives.choose.table import Selection
from hpcdist.collectives.plan.plan import Plan
from hpcdist.errors import AgreedError
from hpcdist.kernels.reduce import DTYPES
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import world
from hpcdist.schedule import cost
from hpcdist.schedule.cost import Model
from hpcdist.sweep.inputs import SUM_BITS, expected, inputs
from hpcdist.sweep.model import fit
from hpcdist.sweep.record import segment_name
from hpcdist.tools.bench.allreduce import c_loop
from hpcdist.tools.bench.allreduce.links import Neighbours, network
from hpcdist.tools.bench.allreduce.other_collectives import OtherCollectives
from hpcdist.tools.bench.allreduce.ratios import link_bytes
from hpcdist.tools.bench.allreduce.record import AllreducePart
from hpcdist.tools.bench.allreduce.task import (
    ADDRESSED,
    AUTO,
    CALL,
    COPY,
    FROM_C,
    KINDS,
    LIBRARY,
    LOOP,
    OTHER_COLLECTIVES,
    PLAN,
    RAW,
    REGISTERED,
    Task,
)
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.standalone import harness
from hpcdist.tools.bench.standalone.harness import (
    TILE,
    CallPatterns,
    Case,
    InputData,
    InterleavedCases,
    MpiRanks,
    fill,
    sums_in_place,
)

# Timed values are the verification values times 2**SMALL, which keeps them normal; sums stay below 2**LARGEST.
SMALL = {"float32": harness.SMALL, "float16": -14, "bfloat16": -100}
LARGEST = {"float32": harness.LARGEST, "float16": 15, "bfloat16": 127}


@cache
def numbers_of(rank: int, size: int, name: str) -> InputData:
    """Return the test data of `rank` in a job of `size` ranks, for the dtype called `name`."""
    dtype = np.dtype(DTYPES[name])
    own = inputs(rank, size, TILE, dtype, "sum")
    small = np.ldexp(own.astype(np.float64), SMALL[name]).astype(dtype)
    calls = sums_in_place(size, LARGEST[name] - SMALL[name] - SUM_BITS[name])
    return InputData(own, expected(size, TILE, dtype, "sum"), small, calls)


@dataclass(frozen=True)
class FittedCostModel:
    """A cost model fitted to the job's ranks, with the node or rack index of each rank."""

    topology: Sequence[int]
    model: cost.Model

    def us(self, plan: Plan, nbytes: int) -> float:
        """Return the predicted time of `plan` in microseconds, for a buffer of `nbytes` bytes."""
        return 1e6 * cost.predict(plan.schedule, nbytes, self.model, tuple(self.topology))


class SizeCases(InterleavedCases):
    """Sets up, verifies and times all operations ("cases") of an all-reduce benchmark job at one buffer size.

    Use it as a context manager. The cases share buffers, and all methods are collective.

    Args:
        comm: Communicator of the job.
        nbytes: Size of a float32 buffer in bytes.
        task: Case names and sampling settings.
        neighbours: Raw TCP ring, if the task runs on virtual links.
        prices: Cost model that "auto" uses, if the task asks for one.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        nbytes: int,
        task: Task,
        neighbours: Neighbours | None,
        prices: FittedCostModel | None = None,
    ) -> None:
        super().__init__(MpiRanks(comm, neighbours.exchange if neighbours else None), nbytes, task)
        self.comm, self.neighbours = comm, neighbours
        self.how: dict[str, Any] = (
            {"topology": prices.topology, "selection": Selection((), prices.model)} if prices else {}
        )
        self.count = max(1, nbytes // 4)
        self.arrays: dict[tuple[str, bool], NDArray] = {}
        self.pages: dict[str, NDArray[np.uint8]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        # Closing is collective. After a local error the other ranks would never join, so skip it.
        if kind is None or issubclass(kind, AgreedError):
            self.close()

    def prepare(self) -> None:
        """Allocate the buffers and build the plans of all operations to be timed.

        If one rank runs out of memory, `AgreedError` is raised on all ranks.
        """
        for name in self.task.cases:
            self.cases.append(self._case(name))

    def _case(self, name: str) -> Case:
        if name in KINDS:
            dtype, kind = KINDS[name]
            return self._plan(name, dtype, kind == REGISTERED)
        if name in ADDRESSED:
            return self._addressed(name, *ADDRESSED[name])
        if name in (AUTO, REGISTERED):
            return self._plan(name, "float32", name == REGISTERED)
        side, _, variant = name.partition(", ")
        if variant:
            return self._call(name, side, variant)
        array, numbers = self._array("float32", False), self._numbers("float32")
        if name == RAW:
            return Case(name, self._raw(), numbers)
        if name == COPY:
            target = on_all(self.comm, lambda: np.ones_like(array))
            return Case(name, partial(np.copyto, target, array), numbers, array, target, copies=True)
        if name == LIBRARY:
            # Pass the datatype explicitly; otherwise mpi4py infers it on every call.
            return Case(name, partial(self.comm.Allreduce, MPI.IN_PLACE, [array, MPI.FLOAT]), numbers, array, array)
        if name == CALL:
            return Case(name, partial(calls.allreduce, self.comm, array), numbers, array, array)
        return self._plan(name, "float32", False, name)

    def _call(self, name: str, side: str, variant: str) -> Case:
        """Set up a call pattern of all-reduce, or another collective, for hpcdist or the library."""
        comm, numbers = self.comm, self._numbers("float32")
        if variant in OTHER_COLLECTIVES:
            return self._other_collectives.case(name, side, variant)
        array = self._patterns.array
        if name == FROM_C:
            return Case(
                name, on_all(comm, lambda: c_loop.allreduce_loop(comm, array)), numbers, array, array, loops=True
            )
        if name == LOOP:
            return Case(name, partial(_allreduce_loop, comm, array), numbers, array, array, loops=True)
        if side == PLAN:
            plan = calls.plan(comm, array)
            return Case(name, plan, numbers, array, array, plan=plan)
        library, blocking = partial(comm.Allreduce, MPI.IN_PLACE), partial(calls.allreduce, comm)
        return self._patterns.case(name, variant, library if side == LIBRARY else blocking)

    @cached_property
    def _patterns(self) -> CallPatterns:
        return on_all(self.comm, partial(CallPatterns, self.count, self._numbers("float32")))

    @cached_property
    def _other_collectives(self) -> OtherCollectives:
        return on_all(self.comm, partial(OtherCollectives, self.comm, self.count, self._numbers("float32")))

    def _plan(self, name: str, dtype: str, registered: bool, algorithm: str = "auto") -> Case:
        array = self._array(dtype, registered)
        plan = calls.plan(self.comm, array, algorithm=algorithm, **self.how)
        return Case(name, plan, self._numbers(dtype), array, array, plan=plan)

    def _array(self, dtype: str, registered: bool) -> NDArray:
        """Return this size's array of `dtype`, allocating and filling it on first use.

        If `registered` is true, the array is in shared memory from `hpcdist.empty`.
        """
        key = dtype, registered
        if key not in self.arrays:
            make = partial(np.empty, self.count, DTYPES[dtype])
            self.arrays[key] = (
                calls.empty(self.count, DTYPES[dtype], self.comm) if registered else on_all(self.comm, make)
            )
            fill(self.arrays[key], self._numbers(dtype).small)
        return self.arrays[key]

    def _addressed(self, name: str, case: str, offsets: tuple[int, int | None]) -> Case:
        """Set up an `MPI_Allreduce` or hpcdist call on arrays that start at given byte offsets within a memory page.

        `offsets` is (input, output), with None as the output for an in-place call. All offsets reuse the same pages.
        """
        source, target = offsets
        array = self._at("source", source)
        out = array if target is None else self._at("target", target)
        numbers = self._numbers("float32")
        if case == LIBRARY:
            given = MPI.IN_PLACE if out is array else [array, MPI.FLOAT]
            return Case(name, partial(self.comm.Allreduce, given, [out, MPI.FLOAT]), numbers, array, out)
        plan = calls.plan(self.comm, array, None if out is array else out)
        return Case(name, plan, numbers, array, out, plan=plan)

    def _at(self, pages: str, offset: int) -> NDArray[np.float32]:
        """Return a float32 array that starts `offset` bytes after a page boundary."""
        if pages not in self.pages:
            self.pages[pages] = on_all(self.comm, lambda: np.empty(4 * self.count + 2 * PAGESIZE, np.uint8))
        begin = -self.pages[pages].ctypes.data % PAGESIZE + offset
        return self.pages[pages][begin : begin + 4 * self.count].view(np.float32)

    def _numbers(self, dtype: str) -> InputData:
        return numbers_of(self.comm.rank, self.comm.size, dtype)

    def _raw(self) -> Callable[[], object]:
        assert self.neighbours
        nbytes = round(link_bytes(self.comm.size, self.nbytes))
        return partial(self.neighbours.exchange, nbytes)

    def close(self) -> None:
        """Close the all-reduce plans of this buffer size, and release their shared memory."""
        for case in self.cases:
            if case.plan:
                case.plan.close()
        self.cases.clear()
        self.arrays.clear()
        self.pages.clear()
        calls.release(self.comm)


def _allreduce_loop(comm: MPI.Intracomm, array: NDArray, iterations: int) -> None:
    for _ in range(iterations):
        calls.allreduce(comm, array)


def chosen(cases: Sequence[Case]) -> str:
    """Return what `algorithm="auto"` selected, as "algorithm/segment size", or "" if none of `cases` used "auto"."""
    plan = next((case.plan for case in cases if case.name in (AUTO, *ADDRESSED) and case.plan), None)
    return f"{plan.algorithm}/{segment_name(plan.segment_nbytes)}" if plan else ""


def main(path: str) -> None:
    """Run the benchmark job that the JSON file `path` describes, skipping buffer sizes that do not fit in memory.

    Collective over all ranks. Rank 0 writes the results.
    """
    comm, task = world(), Task.read(Path(path))
    part = AllreducePart()
    found = ResultCollector(comm, Path(task.out), part)
    prices = None
    if task.priced:
        places = task.racks or found.topology
        prices = FittedCostModel(places, Model.from_dict(task.model) if task.model else fit(comm, places))
        part.model = prices.model.as_dict()
    with network(comm, task.link) as neighbours:
        found.sizes(task.sizes, lambda nbytes, _: [measure(comm, nbytes, task, neighbours, prices)])


def measure(
    comm: MPI.Intracomm, nbytes: int, task: Task, neighbours: Neighbours | None, prices: FittedCostModel | None
) -> dict[str, Any]:
    """Verify and time the operations listed in `task` at one buffer size. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, if one rank runs out of memory.
    """
    with SizeCases(comm, nbytes, task, neighbours, prices) as size:
        size.prepare()
        size.check()
        samples = size.measure()
        plans = {case.name: case.plan for case in size.cases if case.plan}
        predicted = {name: prices.us(plan, nbytes) for name, plan in plans.items()} if prices else {}
        return size.found(samples, predicted=predicted, chosen=chosen(size.cases))


if __name__ == "__main__":
    main(sys.argv[1])
