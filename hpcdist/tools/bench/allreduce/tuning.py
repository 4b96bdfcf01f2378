"""Tune selection tables for "auto" with `hpcdist sweep --tune`, and validate them with a second sweep."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from hpcdist.collectives.choose.table import Selection
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import Record, grouped
from hpcdist.sweep.tune import MARGIN, Case, times_of
from hpcdist.tools.bench.allreduce.record import TuningAccuracy
from hpcdist.tools.bench.harness.launch import Place
from hpcdist.tools.bench.harness.peers import Peer
from hpcdist.tools.bench.harness.processes import call

LONGEST = 3600.0  # timeout of a sweep in seconds
NEAR = MARGIN  # a choice within this factor of the fastest counts as equally good
DUEL_SECONDS, DUEL_SAMPLES = 2.0, 100


@dataclass(frozen=True)
class Sweep:
    """Settings for a sweep of all algorithms at each power of two from 8 B to `most` bytes.

    `seconds` is the time limit per measurement, and `segments` lists the segment sizes to try.
    """

    most: int
    seconds: float
    segments: str = ""

    def flags(self) -> list[str]:
        """Return the command-line arguments for `hpcdist sweep`.

        They set a time limit and only one warm-up call, because some algorithms are very slow at some sizes.
        """
        flags = ["--no-library", "--min-bytes", "8", "--max-bytes", str(self.most)]
        flags += ["--time-limit", str(self.seconds), "--warmup", "1"]
        return [*flags, "--segment-bytes", self.segments] if self.segments else flags


@dataclass(frozen=True)
class Duel:
    """Settings for a sweep that compares just two (algorithm, segment size) choices at one buffer size.

    Its time limit is longer than that of a full sweep, to reduce noise.
    """

    nbytes: int
    cases: tuple[Case, Case]

    def flags(self) -> list[str]:
        """Return the `hpcdist sweep` arguments for this comparison."""
        algorithms = ",".join(dict.fromkeys(algorithm for algorithm, _ in self.cases))
        segments = ",".join(dict.fromkeys(str(segment or 0) for _, segment in self.cases))
        flags = ["--no-library", "--min-bytes", str(self.nbytes), "--max-bytes", str(self.nbytes)]
        flags += ["--time-limit", str(DUEL_SECONDS), "--samples", str(DUEL_SAMPLES), "--warmup", "1"]
        return [*flags, "--algorithms", algorithms, "--segment-bytes", segments]


def tune(place: Place, peer: Peer, ranks: int, sweep: Sweep, table: Path) -> tuple[list[Record], str]:
    """Run `hpcdist sweep` on the MPI library `peer`, and write the resulting selection table to `table`.

    Returns the sweep's measurements and an error message, which is "" on success.
    """
    return _sweep(place, peer, ranks, sweep, table.with_suffix(".sweep.json"), ["--tune", str(table)])


def again(place: Place, peer: Peer, ranks: int, sweep: Sweep | Duel, json: Path) -> tuple[list[Record], str]:
    """Run a further `hpcdist sweep` to check an existing selection table, saving its measurements in the file `json`.

    Returns the measurements and an error message, which is "" on success.
    """
    return _sweep(place, peer, ranks, sweep, json, [])


def _sweep(
    place: Place, peer: Peer, ranks: int, sweep: Sweep | Duel, json: Path, more: Sequence[str]
) -> tuple[list[Record], str]:
    program = [str(peer.python.with_name("hpcdist")), "sweep", *sweep.flags(), "--json", str(json), *more]
    why = call(place.ranks(peer, ranks, program), LONGEST)
    return ([], why) if why else (read_json(json)[1], "")


def judge(place: str, ranks: int, table: Path, records: Sequence[Record]) -> TuningAccuracy:
    """Return how accurately the cost model in the selection table file `table` predicts the measurements `records`.

    `records` come from the sweep that the model was fitted to.
    """
    model = Selection.load(table).model
    return TuningAccuracy(place, ranks, model.as_dict() if model else {}, error(records))


def error(records: Sequence[Record]) -> float:
    """Return the cost model's error on a sweep's measurements: the median of |predicted - measured| / measured."""
    return float(np.median([abs(r.predicted_us / r.time_us_p50 - 1) for r in records if r.predicted_us]))


def validate_table(
    judgement: TuningAccuracy, table: Path, records: Sequence[Record], meet: Callable[[Duel], Sequence[Record]]
) -> TuningAccuracy:
    """Check a selection table against a new sweep's `records`; return `judgement` with the outcome added.

    The fastest of many noisy measurements tends to look too fast. So if the table's algorithm is over 5 % slower than
    the fastest one, `meet` is called to measure just those two again, and that result counts.

    Raises:
        RuntimeError: If the repeated measurement lacks one of the two algorithms.
    """
    selection = Selection.load(table)
    by_size = grouped(records, lambda record: record.nbytes)
    behind = {nbytes: _behind(selection, nbytes, found, meet) for nbytes, found in by_size.items()}
    worse = {str(nbytes): ratio for nbytes, ratio in behind.items() if ratio > NEAR}
    return replace(judgement, sizes=len(behind), worse=worse)


def _behind(
    selection: Selection, nbytes: int, records: Sequence[Record], meet: Callable[[Duel], Sequence[Record]]
) -> float:
    """Return the time of the algorithm that `selection` picks for `nbytes`, divided by the fastest algorithm's time.

    Returns infinity if the picked algorithm was not measured.
    """
    some = records[0]
    choice = selection.choose(some.ranks, some.nodes, some.dtype, nbytes)
    times = times_of(records)
    taken = (choice.algorithm, choice.segment_nbytes) if choice else None
    if taken not in times:
        return float("inf")
    best = min(times, key=times.__getitem__)
    ratio = _ratio(records, taken, best)
    return _ratio(meet(Duel(nbytes, (taken, best))), taken, best) if ratio > NEAR else ratio


def _ratio(records: Sequence[Record], taken: Case, best: Case) -> float:
    """Return the time of the selected algorithm `taken` divided by that of `best`, from a sweep's `records`.

    The times are computed as they are for tuning.
    """
    times = times_of(records)
    if lacking := {taken, best} - times.keys():
        raise RuntimeError(f"the sweep that compares {taken} with {best} has no result for {lacking}")
    return times[taken] / times[best]
