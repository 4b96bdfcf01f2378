"""`hpcdist bench gpu`: each all-reduce algorithm on each data path, compared with MPI and NCCL on GPU arrays."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms import ALLREDUCE, SHARED
from hpcdist.device import Accelerator
from hpcdist.device.paths import AWARE, PEER, STAGED
from hpcdist.sweep.collectives import IN_PLACE, NCCL_CALL
from hpcdist.sweep.record import LIBRARY, bandwidths
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.gpus import measure_on_gpus
from hpcdist.tools.bench.harness.report import ABOUT, PAIRED, Report, Row, benchmark, figure, ratio
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.sweep.measure import Bench

ALGORITHMS = (*(name for name in ALLREDUCE if name != "hierarchical"), SHARED)  # that one is for several nodes
METHOD = f"""{PAIRED}

- **A case** is an in-place float32 sum in device memory, as in `hpcdist sweep --device cuda`. Before it is timed, every
  element of its result is compared with the exact value on every rank. A sample is the host's time for back-to-back
  calls, until the GPU has finished them.
- **Paths:** `{STAGED}` copies through pinned host memory, `{AWARE}` passes device pointers to a CUDA-aware MPI, and
  `{PEER}` reads the other ranks' device memory directly.
- **hpcdist** runs a plan, and waits for each result.
- **`{LIBRARY}`** on the `{STAGED}` path includes the copies to and from pinned host memory.
- **`{NCCL_CALL}`** is timed as in nccl-tests: a sample enqueues all of its calls, and then waits once. NCCL needs a
  GPU for each rank.
- **A ratio** is the case's time over that of MPI on its fastest path, of NCCL, or of the same algorithm on the
  `{STAGED}` path. Below 1, the case is faster. **busbw** is that of nccl-tests, at the median time."""

Times = dict[tuple[str, str], NDArray[np.float64]]  # seconds in each round, by algorithm and path


def rows(comm: MPI.Intracomm, gpu: Accelerator, sizes: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each path or algorithm that cannot run, and then one for each size, algorithm and path."""
    from hpcdist.mpi.machine import device_versions
    from hpcdist.sweep.contents import Point
    from hpcdist.sweep.measure import Bench
    from hpcdist.sweep.paths import find

    names = (NCCL_CALL, LIBRARY, *ALGORITHMS)
    paths = find(comm, gpu, (STAGED, AWARE, PEER))
    if nccl := device_versions().get("nccl"):  # `find` has loaded it
        yield {ABOUT: f"NCCL {nccl}"}
    missing = {f"path {path}": why for path, why in paths.impossible.items()}
    missing |= {name: paths.why_none(name) for name in names if not paths.of(name)}
    if paths.not_library:
        missing[f"{LIBRARY}, path {AWARE}"] = paths.not_library
    for what, why in missing.items():
        yield {"left out": what, "reason": why}
    for nbytes in sorted(sizes):  # if the memory runs out, the smaller sizes have been saved
        point = Point(nbytes // 4, np.dtype(np.float32), "sum")
        with Bench(comm, point, names, placements=[IN_PLACE], accelerator=gpu, paths=paths) as bench:
            times = _checked_times(bench, gpu, rounds, seconds)
        yield from compared(times, nbytes, comm.size)


def _checked_times(bench: Bench, gpu: Accelerator, rounds: int, seconds: float) -> Times:
    from hpcdist.mpi.collective_errors import agree

    bench.check()
    for case in bench.cases:
        agree(bench.comm, not case.bad, f"{case.algorithm}, {bench.point}, path {case.path}: {case.bad}")
    bench.buffers.fill(bench.target, 0)  # repeated sums of zeros cannot overflow
    calls = {f"{case.algorithm} {case.path}": case.call for case in bench.cases}
    times = paired(bench.comm, calls, rounds, seconds, finish=lambda: gpu.current().record().wait())
    return {(case.algorithm, case.path): times[name] for case, name in zip(bench.cases, calls, strict=True)}


def compared(times: Times, nbytes: int, ranks: int) -> Iterator[Row]:
    """Yield a row for each case of one size, with its ratios to the baselines that have run."""

    def fastest(name: str) -> NDArray[np.float64] | None:
        return min((each for (algorithm, _), each in times.items() if algorithm == name), key=np.median, default=None)

    for (algorithm, path), own in times.items():
        baselines = {"MPI": fastest(LIBRARY), "NCCL": fastest(NCCL_CALL), STAGED: times.get((algorithm, STAGED))}
        _, busbw = bandwidths(nbytes, float(np.median(own)), ranks)
        yield {
            "size": format_bytes(nbytes),
            "algorithm": algorithm,
            "path": path,
            "time": figure(own * 1e6, "us"),
            "busbw": f"{digits(busbw)} GB/s",
            **{f"ratio to {name}": "-" if other is None else ratio(own, other) for name, other in baselines.items()},
        }


@benchmark("gpu", "gpu", "All-reduce on GPUs", METHOD)
@options.sizes("4KiB,16KiB,64KiB,256KiB,1MiB,4MiB,16MiB,64MiB,256MiB")
@options.numbers("--ranks", "2,4,8", "Comma-separated rank counts to run on this machine.")
@options.rounds(31)
@options.seconds(10, "Approximate time for each size, in seconds.")
def command(report: Report, sizes: Sequence[int], ranks: Sequence[int], rounds: int, seconds: float) -> None:
    """Compare each all-reduce algorithm and data path with MPI and NCCL. Ranks share GPUs if there are too few."""
    measure_on_gpus(report, partial(rows, sizes=sizes, rounds=rounds, seconds=seconds), ranks)
