"""Count which path each call of a wrapped communicator takes, for `python -m hpcdist.dropin --report`."""

from __future__ import annotations

import sys
from collections import Counter

from mpi4py import MPI

# The paths of a call. All but the first are reasons for handing it to the MPI library.
SERVED = "hpcdist"
FASTER = "MPI: faster"
BUFFERS = "MPI: buffers"  # some rank's datatype or memory is not supported
NOT_COVERED = "MPI: not covered"  # the method, the operator or the communicator
PATHS = (SERVED, FASTER, BUFFERS, NOT_COVERED)


class Report:
    """The number of calls of each method that took each path on this rank."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()
        self._rank: int | None = None
        self._note_rank()

    def _note_rank(self) -> None:
        """Remember this process's rank while MPI is running, because the program may finalize MPI itself."""
        if MPI.Is_initialized() and not MPI.Is_finalized():
            self._rank = MPI.COMM_WORLD.rank

    def count(self, method: str, path: str) -> None:
        """Record one call."""
        if self._rank is None:
            self._note_rank()
        self._counts[method, path] += 1

    def text(self) -> str:
        """Return a table with one row per method, and a total."""
        methods = sorted({method for method, _ in self._counts})
        rows = [(method, [self._counts[method, path] for path in PATHS]) for method in methods]
        rows.append(("total", [sum(counts[column] for _, counts in rows) for column in range(len(PATHS))]))
        lines = ["hpcdist.dropin: calls of rank 0 by path", f"{'':24}" + "".join(f"{path:>18}" for path in PATHS)]
        lines += [f"{method:24}" + "".join(f"{count:18}" for count in counts) for method, counts in rows]
        return "\n".join(lines)

    def print_on_rank_0(self) -> None:
        """Print the table to standard error. This needs no communication."""
        self._note_rank()
        if self._rank == 0:
            print(self.text(), file=sys.stderr, flush=True)
