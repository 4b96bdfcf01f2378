"""Estimate the work of printing, verifying or predicting a schedule, and refuse what is too large before it starts.

The rates are rough figures for one core. They only need to tell minutes from hours.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from statistics import fmean

from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.verify import EXACT_CELLS
from hpcdist.util.host.cgroups import require_memory

Builder = Callable[[int], Schedule]  # number of ranks -> schedule

MAX_RANKS = 1 << 24
MAX_PRINTED = 10**8  # transfers, which give about 2 GB of text
MAX_VERIFY_MINUTES = 20
MAX_INTERLEAVED_RANKS = 8  # interleavings are checked only up to this number of ranks
QUICK_RANKS = 1 << 15  # up to this number of ranks, any built-in schedule is quick to build and to sample
PROBE_RANKS = 1 << 13  # larger schedules are first judged by their counterparts of about this size
SAMPLES = 16  # (step, rank) pairs from which the number of transfers is estimated
SAMPLED_SIZES = 5  # rank counts from which the time for a list of rank counts is estimated


def estimate_transfers(schedule: Schedule) -> float:
    """Estimate the number of transfers from a fixed sample of steps and ranks, without generating all of them."""
    if not schedule.steps or schedule.size < 1:
        return 0.0
    draw = random.Random(0)
    ends = fmean(len(draw.choice(schedule.steps).rows_of(draw.randrange(schedule.size))) for _ in range(SAMPLES))
    return schedule.size * len(schedule.steps) * ends / 2  # a transfer has two ends


def check_show(build: Builder, size: int) -> None:
    """Raise `ValueError` if the schedule that `build` returns for `size` ranks is too long for `hpcdist show`."""
    for schedule, transfers in _estimates(build, size):
        what = f"{schedule.name} on {size} ranks"
        if transfers > MAX_PRINTED:
            raise ValueError(
                f"{what} has more than the {MAX_PRINTED:.0e} transfers that can be printed: use fewer ranks, or "
                "hpcdist predict for the numbers of steps and messages"
            )
        require_memory(transfers * (45 + 250 / max(1, len(schedule.steps))), f"printing {what}", "use fewer ranks")


def check_verify(build: Builder, sizes: Sequence[int], max_transfers: int) -> None:
    """Raise `ValueError` if verifying the schedules for all `sizes` needs too much time or memory.

    Args:
        build: Builds the schedule for a number of ranks.
        sizes: The numbers of ranks.
        max_transfers: Limit on the transfers of one schedule.
    """
    seconds = 0.0
    for size, weight in _representatives(sizes):
        for schedule, transfers in _estimates(build, size):
            what = f"{schedule.name} on {size} ranks"
            if transfers > max_transfers:
                raise ValueError(
                    f"{what} has {transfers:.1e} transfers or more, but at most {max_transfers:.0e} can be verified: "
                    "use fewer ranks"
                )
        steps, cells = max(1, len(schedule.steps)), size * schedule.all_chunks
        require_memory(24 * cells + 100 * transfers / steps, f"verifying {what}", "use fewer ranks")
        run_seconds = 2e-4 * steps + 1e-7 * (transfers + cells)
        run_seconds += 1e-8 * size * cells if size * cells <= EXACT_CELLS else 0
        run_seconds += 5e-4 * transfers if size <= MAX_INTERLEAVED_RANKS else 0
        seconds += weight * run_seconds
        if seconds > 60 * MAX_VERIFY_MINUTES:
            raise ValueError(
                f"verifying {schedule.name} on up to {max(sizes)} ranks would take more than the limit of "
                f"{MAX_VERIFY_MINUTES} minutes: give -n fewer or smaller rank counts, or use fewer blocks or pieces "
                "(the N in double_binary_trees:N or two_shot:N)"
            )


def check_predict(build: Builder, size: int) -> None:
    """Raise `ValueError` if the schedule for `size` ranks and the cost model's arrays would not fit in memory."""
    if len(probes := _probes(build, size, PROBE_RANKS // 8)) == 2:  # enough to see whether the steps grow linearly
        small, large = probes
        steps = size * (len(large.steps) - len(small.steps)) / (large.size - small.size)
        require_memory(450 * steps + 150 * size, f"predicting {large.name} on {size} ranks", "use fewer ranks")


def _estimates(build: Builder, size: int) -> Iterator[tuple[Schedule, float]]:
    """Yield (schedule, estimated number of transfers on `size` ranks), ending with the schedule for `size` ranks.

    For a large `size`, lower bounds from smaller schedules come first, so that the caller can refuse before the slow
    build.
    """
    for probe in _probes(build, size):
        yield probe, estimate_transfers(probe) * size / probe.size
    schedule = build(size)
    yield schedule, estimate_transfers(schedule)


def _probes(build: Builder, size: int, ranks: int = PROBE_RANKS) -> list[Schedule]:
    """Return the algorithm's schedules for two smaller rank counts, from which to extrapolate to `size` ranks.

    The list is empty if `size` is small enough to build quickly, or if the algorithm does not support those counts.
    """
    if size > QUICK_RANKS:
        with suppress(ValueError):  # some algorithms exist only for certain sizes
            return [build(ranks // 2), build(ranks)]
    return []


def _representatives(sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Sample the rank counts in `sizes`, to estimate their total verification time from a few of them.

    Yields (rank count, number of entries that it stands for): first the largest, then the middle of each equal group.
    """
    *others, largest = sorted(sizes)
    yield largest, 1
    length = max(1, -(-len(others) // SAMPLED_SIZES))
    for start in reversed(range(0, len(others), length)):
        group = others[start : start + length]
        yield group[len(group) // 2], len(group)
