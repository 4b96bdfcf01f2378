"""Find the MPI library's fastest algorithm per rank count and message size, as input for all export formats."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import geometric_mean

from msgspec.structs import replace

from hpcdist.collectives.choose.table import Bracket
from hpcdist.sweep import tune
from hpcdist.sweep.record import FIXED, LIBRARY, Record, grouped
from hpcdist.util.sizes import format_bytes

Table = dict[int, tuple[Bracket, ...]]  # rank count -> brackets; algorithm names lack the FIXED prefix
AUTO = "auto"  # the library's own choice
MEASURE = "hpcdist run -n 4 -- hpcdist sweep --library-algorithms --json sweep.json"


@dataclass(frozen=True)
class TuningFormat:
    """A tuning file format.

    Attributes:
        maker: Required prefix of `Record.library`, such as "Open MPI", or "" to accept sweeps of any library.
        algorithms: Maps the sweep's name of each supported algorithm to its name or ID in the file.
        write: Returns the file's text, given a table and the path of a base file or None.
        use: Returns the shell lines that make the library read the file at the given path.
        has_base: Whether `write` uses the base file.
    """

    maker: str
    algorithms: Mapping[str, str | int]
    write: Callable[[Table, Path | None], str]
    use: Callable[[Path], Sequence[str]]
    has_base: bool = False


def table(records: Sequence[Record], form: TuningFormat, nodes: int | None = None) -> Table:
    """Return the MPI library's fastest algorithm per rank count and size range, for writing a tuning file.

    Only algorithms that the file format supports are considered. Each choice applies to all dtypes and operations.

    Args:
        records: Results of one or more sweeps.
        form: The tuning file format.
        nodes: Use only results measured on this number of nodes. Default: all results.

    Raises:
        ValueError: If no result is usable, or if one rank count was measured on several node counts.
    """
    fixed = named(records, form, nodes)
    found: Table = {}
    for ranks, here in sorted(grouped(fixed, lambda record: record.ranks).items()):
        if len(several := sorted({record.nodes for record in here})) > 1:
            raise ValueError(
                f"{ranks} ranks were measured on {' and on '.join(map(str, several))} nodes, but a tuning file "
                "cannot distinguish node counts; choose one with --nodes"
            )
        brackets = tune.brackets(here, before=(FIXED + AUTO, None))
        found[ranks] = tuple(replace(each, algorithm=each.algorithm.removeprefix(FIXED)) for each in brackets)
    return found


def named(records: Sequence[Record], form: TuningFormat, nodes: int | None) -> list[Record]:
    """Return the correct results of those individual MPI library algorithms that the file format `form` supports.

    Raises:
        ValueError: If there are no such records. The message gives the reason.
    """
    fixed = [
        record for record in tune.correct_records(records) if record.algorithm.startswith(FIXED) and record.ranks > 1
    ]
    if not fixed:
        raise ValueError(
            "no usable results for the MPI library's own algorithms on 2 or more ranks, which a tuning file needs; "
            f"measure them with: {MEASURE}"
        )
    libraries = sorted({record.library for record in fixed})
    if not all(name.startswith(form.maker) for name in libraries):
        raise ValueError(f"this format requires a sweep of {form.maker}, but the results are from {libraries}")
    known = [record for record in fixed if record.algorithm.removeprefix(FIXED) in form.algorithms]
    here = [record for record in known if nodes in (None, record.nodes)]
    if not here:
        names = ", ".join(sorted({record.algorithm for record in fixed}))
        where = f" on {nodes} nodes" if nodes else ""
        raise ValueError(f"this format supports none of the algorithms measured{where}: {names}")
    return here


def shell_path(path: Path) -> str:
    """Return `path` as an absolute path, quoted for the shell."""
    return shlex.quote(str(path.resolve()))


def spans(brackets: Sequence[Bracket]) -> Iterator[tuple[int, Bracket]]:
    """Yield (lower bound in bytes, bracket) for each bracket, a size range that stores only its upper bound."""
    start = 0
    for bracket in brackets:
        yield start, bracket
        start = 0 if bracket.max_bytes is None else bracket.max_bytes + 1


def translated(brackets: Sequence[Bracket], names: Mapping[str, str | int]) -> list[tuple[int, int | None, str | int]]:
    """Return (smallest size, largest size or None, algorithm) for each range of message sizes in `brackets`.

    `names` maps each algorithm to its name in the tuning file. Adjacent ranges that get the same name are merged.
    """
    found: list[tuple[int, int | None, str | int]] = []
    for start, bracket in spans(brackets):
        name = names[bracket.algorithm]
        if found and found[-1][2] == name:
            found[-1] = (found[-1][0], bracket.max_bytes, name)
        else:
            found.append((start, bracket.max_bytes, name))
    return found


def summary(chosen: Table, records: Sequence[Record], nodes: int | None = None) -> list[str]:
    """Describe the algorithm chosen for each rank count and size range, one line each, for `hpcdist export`.

    A line includes the speed-up over the MPI library's default all-reduce, if that was measured.
    """
    lines = []
    for ranks, brackets in chosen.items():
        here = [record for record in records if record.ranks == ranks and nodes in (None, record.nodes)]
        for low, bracket in spans(brackets):
            sizes = "any size" if bracket.max_bytes is None else f"up to {format_bytes(bracket.max_bytes)}"
            inside = [r for r in here if low <= r.nbytes <= bracket.bound]
            name = bracket.algorithm + (f"/{format_bytes(bracket.segment_nbytes)}" if bracket.segment_nbytes else "")
            lines.append(f"{ranks} ranks, {sizes}: {name}{_gain(inside, bracket)}")
    return lines


def _gain(records: Sequence[Record], bracket: Bracket) -> str:
    """Format the speed-up of a size range's algorithm over the MPI library's default: geometric mean, min and max."""
    gains = []
    for nbytes in sorted({record.nbytes for record in records}):
        times = tune.times_of([record for record in records if record.nbytes == nbytes])
        ours, theirs = times.get((FIXED + bracket.algorithm, bracket.segment_nbytes)), times.get((LIBRARY, None))
        if ours and theirs:
            gains.append(theirs / ours)
    if not gains:
        return ""
    worst, best = min(gains), max(gains)
    warning = "; SLOWER than the library's default at some sizes" if worst < 1 / tune.MARGIN else ""
    return (
        f", {geometric_mean(gains):.2f} times as fast as the library's own choice ({worst:.2f} to {best:.2f}){warning}"
    )
