"""Time hpcdist's GPU all-reduce algorithms with each way of moving device data, against MPI, NCCL and plain copies.

Two device-to-device copies are timed as well: one on a single rank, and one on all ranks at once. An all-reduce
must read and write each rank's buffer once, which moves as many bytes as one copy per rank. The faster of the two
copies therefore gives a lower bound (the floor) for the GPU that is shared by the most ranks.

Large buffers are copied several times in a row, rotating through different buffers, so that the bound reflects memory
bandwidth and not launch overhead or the cache. Small buffers are copied once, because an all-reduce also has to wait
for one launch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle, islice
from typing import Any

import click
import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.device import Accelerator
from hpcdist.device.paths import STAGED
from hpcdist.mpi.collective_errors import agree, on_all
from hpcdist.sweep import paths as routes
from hpcdist.sweep.collectives import NCCL_CALL
from hpcdist.sweep.measure import Bench, Case, Point
from hpcdist.sweep.paths import Paths
from hpcdist.sweep.record import LIBRARY, bandwidths
from hpcdist.sweep.timing import SamplingBudget
from hpcdist.tools.bench.gpu import services
from hpcdist.tools.bench.gpu.report import LARGE, LEAST, ROW, TURN, Limit, Part, Record
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.util.sampling import Spread

ONE, ALL = "copy by one rank", "copy by all ranks"

Times = dict[tuple[str, str], NDArray[np.float64]]  # (algorithm, path) -> seconds per round


class DeviceBench(Bench):
    """Benchmark of in-place float32 sum all-reduces in device memory, at one buffer size.

    Call `check`, which verifies the all-reduces, before `add_copies`, because the copies have no result to verify.

    Args:
        comm: Communicator whose ranks are all on one node.
        accelerator: This rank's device.
        nbytes: Buffer size in bytes.
        algorithms: Names of the hpcdist algorithms to measure.
        paths: Transfer paths on which to run them.
        sharers: Largest number of ranks that share one GPU.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        accelerator: Accelerator,
        nbytes: int,
        algorithms: Sequence[str],
        paths: Paths,
        sharers: int = 1,
    ) -> None:
        point = Point(nbytes // 4, np.dtype(np.float32), "sum")
        names = [NCCL_CALL, LIBRARY, *algorithms]
        self.row = ROW if nbytes >= LARGE else 1  # consecutive copies per call
        more = math.ceil(TURN / (2 * nbytes)) - 1 if nbytes >= LARGE else 0
        self._more = on_all(
            comm, lambda: [[accelerator.empty(point.count, point.dtype) for _ in range(2)] for _ in range(more)]
        )
        super().__init__(comm, point, names, placements=("in_place",), accelerator=accelerator, paths=paths)
        self.sharers = sharers
        self.copies: list[Case] = []

    def add_copies(self, accelerator: Accelerator) -> None:
        """Add two baselines to the benchmark: a GPU memory copy on rank 0 alone, and one on all ranks at once."""
        copy = _copies(accelerator, [(self.target, self.source), *self._more], self.row)
        alone = copy if self.comm.rank == 0 else lambda: None
        self.copies = [Case(ONE, "in_place", alone, path=""), Case(ALL, "in_place", copy, path="")]
        self.cases[:0] = self.copies

    def measure(self, rounds: int, seconds: float) -> None:
        """Time every all-reduce and copy baseline for the same number of rounds.

        That number is at most `rounds`, and is reduced so that the slowest of them takes about `seconds` in total.
        """
        self.warm_up(SamplingBudget(samples=rounds, iterations=20, seconds=seconds))
        number = max(LEAST, min(case.samples for case in self.cases))
        for case in self.cases:
            case.samples = number
        for _ in self.rounds():
            pass

    def results(self) -> Iterator[Limit | Record]:
        """Yield the lower bound derived from GPU copy times, then the timing of each all-reduce. Collective."""
        times = {(case.algorithm, case.path): self.seconds(case) for case in self.cases}
        one, every = times[ONE, ""] / self.row, times[ALL, ""] / self.row
        floor = np.minimum(self.sharers * one, every)
        moved = 2e-9 * self.point.nbytes
        alone, together = float(np.median(moved / one)), self.comm.size * float(np.median(moved / every))
        yield Limit(self.comm.size, self.point.nbytes, alone, together, 1e6 * float(np.median(floor)))
        yield from (self._record(case, floor, times) for case in self.cases[len(self.copies) :])

    def _record(self, case: Case, floor: NDArray[np.float64], times: Times) -> Record:
        ours = times[case.algorithm, case.path]
        us = Spread.of(1e6 * ours)
        library = min((key for key in times if key[0] == LIBRARY), key=lambda key: float(np.median(times[key])))
        return Record(
            ranks=self.comm.size,
            nbytes=self.point.nbytes,
            algorithm=case.algorithm,
            path=case.path,
            segment_nbytes=case.segment_nbytes,
            us=us,
            busbw=bandwidths(self.point.nbytes, 1e-6 * us.median, self.comm.size)[1],
            share=Spread.of(floor / ours) if self.comm.size > 1 else None,
            to_staged=_ratio(times, (case.algorithm, STAGED), (case.algorithm, case.path)),
            to_library=_ratio(times, library, (case.algorithm, case.path)),
            wrong=case.bad.wrong if case.bad else 0,
        )


def _ratio(times: Times, theirs: tuple[str, str], ours: tuple[str, str]) -> float | None:
    """Return the median speedup of `ours` over `theirs`, or None if they are the same or `theirs` is missing."""
    if ours == theirs or theirs not in times:
        return None
    return float(np.median(times[theirs] / times[ours]))


def _copies(accelerator: Accelerator, pairs: Sequence[Sequence[Any]], row: int) -> Callable[[], None]:
    """Return a function that copies the next `row` (target, source) pairs and waits for completion."""
    stream, turns = accelerator.stream(), cycle(pairs)

    def call() -> None:
        for target, source in islice(turns, row):
            stream.copy(target, source)
        stream.record().wait()

    return call


def work(
    found: ResultCollector[Part],
    sizes: Sequence[int],
    algorithms: Sequence[str],
    paths: Sequence[str],
    rounds: int,
    seconds: float,
) -> None:
    """Verify and time GPU all-reduces at every size in `sizes`. Collective; every rank needs a device.

    Raises:
        AgreedError: On all ranks, if they span several nodes or none of the transfer `paths` is available.
    """
    comm, accelerator, part = found.comm, found.accelerator, found.part
    nodes = len(set(found.topology))
    agree(comm, nodes == 1, f"the GPU benchmark must run on a single node, but the ranks are on {nodes} nodes")
    taken = routes.find(comm, accelerator, paths)
    part.machine["mps"] = services.mps_state()
    sharers = part.machine["devices"]["ranks_per_device"]
    part.missing += [f"NCCL left out: {taken.not_nccl}"] if taken.not_nccl else []
    part.missing += [f"path {path} left out: {why}" for path, why in taken.impossible.items()]

    def measure(nbytes: int, left: int) -> Iterator[Limit | Record]:
        with DeviceBench(comm, accelerator, nbytes, algorithms, taken, max(sharers)) as bench:
            bench.check()
            for case in bench.cases:
                if case.bad and comm.rank == 0:
                    click.echo(f"{case.algorithm}, {bench.point}, path {case.path}: {case.bad}", err=True)
            bench.add_copies(accelerator)
            bench.measure(rounds, seconds)
            yield from bench.results()

    found.sizes(sizes, measure)
