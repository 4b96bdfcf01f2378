"""The JSON task file that describes one all-reduce benchmark job, and the names of the operations it can time."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from hpcdist.algorithms import ALLREDUCE, SHARED
from hpcdist.util import atomic_files, typed_json

LIBRARY = "library"  # the library's own all-reduce, in place
AUTO = "auto"  # hpcdist: a plan bound to the same ordinary array
CALL = "one line"  # hpcdist: the blocking call `hpcdist.allreduce` on the same array
PLAN = "plan"  # hpcdist: a plan of one of `COLLECTIVES`, bound to the arrays of the blocking call
NAMES = (*ALLREDUCE, SHARED)  # hpcdist: one case per algorithm
REGISTERED = "registered"  # hpcdist: a plan bound to an array from `hpcdist.empty`
COPY = "memcpy"  # a copy of the buffer, by all ranks at the same time
RAW = "raw TCP"  # a ring exchange of as many bytes as an all-reduce must send

OTHER_COLLECTIVES = ("bcast", "reduce", "allgather", "reduce_scatter", "alltoall", "gather", "scatter")
COLLECTIVES = ("allreduce", *OTHER_COLLECTIVES)

ORDINARY = "ordinary"
HALVES = ("float16", "bfloat16")
KINDS = {  # case -> (type, kind of array)
    f"{dtype}, {kind}": (dtype, kind) for kind in (ORDINARY, REGISTERED) for dtype in ("float32", *HALVES)
}

OFFSETS = (0, 16, 20, 64, 1056, 4080)  # bytes; from 128 KiB up, numpy.empty gives 16 and its [1:] slice 20
ADDRESSES: dict[str, tuple[int, int | None]] = {  # name -> (input offset, output offset or None if in place)
    **{f"{offset}": (offset, None) for offset in OFFSETS},
    **{f"{offset} to {offset}": (offset, offset) for offset in OFFSETS},
    "16 to 1056": (16, 1056),
}


def addressed(case: str, name: str) -> str:
    """Return the name under which the operation `case` is stored when it is timed in a given variant.

    `name` is a call pattern, a collective, or an offset in bytes within a memory page, such as "16", or "16 to 1056"
    for input and output.
    """
    return f"{case}, {name}"


LOOP = addressed(CALL, "allreduce")  # `hpcdist.allreduce` in a plain Python loop
FROM_C = addressed(LIBRARY, "from C")  # `MPI_Allreduce` in a C loop

ADDRESSED = {  # case -> (case without address, offsets)
    addressed(case, name): (case, offsets) for name, offsets in ADDRESSES.items() for case in (LIBRARY, AUTO)
}

CHOOSING = frozenset((AUTO, CALL, REGISTERED, *KINDS, *ADDRESSED))  # cases that use the "auto" algorithm


def case_label(case: str) -> str:
    """Return the label of a timed operation in tables and figures: "library" becomes "MPI_Allreduce"."""
    return "MPI_Allreduce" if case == LIBRARY else case


@dataclass(frozen=True)
class Link:
    """A virtual host's link: its rate in bit/s, and the burst size in bytes of its token-bucket rate limiter."""

    rate: int
    bucket: int = 256 * 1024


class Samples(NamedTuple):
    """Limits for timing one operation: minimum and maximum samples, maximum calls per sample, and warm-up calls."""

    least: int
    most: int
    iterations: int
    warmup: int


@dataclass(frozen=True)
class Task:
    """The measurements that one benchmark job performs.

    Attributes:
        sizes: Sizes of the float32 buffers in bytes. Half-precision cases use the same element counts.
        cases: Names of the operations ("cases") to time, as defined in this module.
        out: JSON file that rank 0 rewrites after each size.
        seconds: Approximate time budget per case and size.
        least: Minimum number of samples.
        most: Maximum number of samples.
        iterations: Maximum back-to-back calls per sample.
        warmup: Number of warm-up calls, in addition to the verification call.
        turn: Round number, which rotates the order of the cases.
        link: Link whose token buckets are drained before each sample, or None on one machine.
        priced: Whether "auto" uses a fitted cost model, whose predictions are then recorded for each case.
        model: Cost model parameters from an earlier job, or None to fit them in this job.
        racks: Rack of each rank, used in place of its node. Empty if there is only one rack.
    """

    sizes: tuple[int, ...]
    cases: tuple[str, ...]
    out: str
    seconds: float
    least: int
    most: int
    iterations: int
    warmup: int
    turn: int
    link: Link | None = None
    priced: bool = False
    model: dict[str, float | None] | None = None
    racks: tuple[int, ...] = ()

    def write(self, path: Path) -> None:
        """Write this job description to `path` as plain JSON, which programs without hpcdist can also read."""
        atomic_files.write_text(path, json.dumps(asdict(self)) + "\n")

    @classmethod
    def read(cls, path: Path) -> Task:
        """Load a task from a file that `write` created."""
        return typed_json.decode(path.read_bytes(), cls, str(path))
