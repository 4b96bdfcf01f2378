"""The calls, bytes and time of each collective method and path, for the drop-in's `--report`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import wraps
from time import perf_counter_ns
from typing import Any

from mpi4py import MPI

from hpcdist.util.sizes import format_bytes

# The paths of a call. All but the first are reasons for handing it to the MPI library.
SERVED, FASTER, BUFFERS, NOT_COVERED = range(4)
PATHS = ("hpcdist", "MPI: faster", "MPI: buffers", "MPI: not covered")

TABLE_RULES: dict[str, set[int]] = {}  # method -> the element widths in bytes for which the selection table has a rule


class CallReport:
    """The collective calls of this rank."""

    def __init__(self) -> None:
        self._totals: dict[tuple[str, int], list[int]] = {}  # calls, bytes and nanoseconds, by method and path
        self._began = perf_counter_ns()
        self._rank: int | None = None
        self._note_rank()

    def _note_rank(self) -> None:
        """Remember this process's rank while MPI is running, because the program may finalize MPI itself."""
        if MPI.Is_initialized() and not MPI.Is_finalized():
            self._rank = MPI.COMM_WORLD.rank

    def record(self, method: str, path: int, nbytes: int, nanoseconds: int) -> None:
        """Add one call."""
        if (totals := self._totals.get((method, path))) is None:
            self._note_rank()
            totals = self._totals.setdefault((method, path), [0, 0, 0])
        totals[0] += 1
        totals[1] += nbytes
        totals[2] += nanoseconds

    def timed(self, name: str, library: Callable[..., Any], is_muted: Callable[[], bool]) -> Callable[..., Any]:
        """Return mpi4py's method `library`, recorded as not covered unless `is_muted()`."""

        @wraps(library)
        def method(comm: MPI.Intracomm, /, *arguments: Any, **keywords: Any) -> Any:
            began = perf_counter_ns()
            result = library(comm, *arguments, **keywords)
            elapsed = perf_counter_ns() - began
            if not is_muted():
                self.record(name, NOT_COVERED, nbytes_of(*arguments, *keywords.values()), elapsed)
            return result

        return method

    def text(self) -> str:
        """Return a table with one row per method and path, the longest first, and the share of the run."""
        run = perf_counter_ns() - self._began
        lines = [
            "hpcdist.dropin: the collectives of rank 0",
            f"{'method':22}{'path':17}{'calls':>10}{'bytes':>12}{'time':>13}{'of the run':>12}",
        ]
        for (method, path), (calls, nbytes, time) in sorted(self._totals.items(), key=lambda row: -row[1][2]):
            figures = f"{calls:10}{format_bytes(nbytes):>12}{time / 1e6:10.3f} ms{100 * time / run:10.1f} %"
            lines.append(f"{method:22}{PATHS[path]:17}{figures}")
        lines.append(self._shares(run))
        if table := os.environ.get("HPCDIST_SELECTION"):
            lines.append(f"Rules of {table} in effect: {_describe_rules()}.")
        return "\n".join(lines)

    def _shares(self, run: int) -> str:
        total = sum(time for _, _, time in self._totals.values())
        served = sum(time for (_, path), (_, _, time) in self._totals.items() if path == SERVED)
        return (
            f"Collectives took {100 * total / run:.1f} % of the {run / 1e9:.3f} s since MPI was imported, "
            f"and those on hpcdist {100 * served / run:.1f} %."
        )

    def print(self) -> None:
        """Print rank 0's table, or one line for any other rank, to standard error. This needs no communication."""
        self._note_rank()
        if self._rank is not None:
            line = f"hpcdist.dropin: rank {self._rank}: {self._shares(perf_counter_ns() - self._began)}"
            sys.stderr.write(f"{line if self._rank else self.text()}\n")  # one write, which the launcher keeps whole
            sys.stderr.flush()


def _describe_rules() -> str:
    rules = [
        f"{method} of {'/'.join(map(str, sorted(widths)))}-byte elements" for method, widths in TABLE_RULES.items()
    ]
    return ", ".join(rules) or "none, because no rule fits these ranks or no call has read the table"


def nbytes_of(*arguments: Any) -> int:
    """Return the size of the first array among a call's arguments, or 0 if there is none."""
    for argument in arguments:
        buffer = argument[0] if type(argument) in (list, tuple) and argument else argument
        if hasattr(type(buffer), "nbytes") and type(nbytes := buffer.nbytes) is int:
            return nbytes
    return 0
