"""Read benchmark logs as people save them: nccl-tests, OSU, IMB and `hpcdist sweep`, with any other output between."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from statistics import median

from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.logs import mpi_benchmarks, nccl_tests, sweeps
from hpcdist.tools.analyze.logs.curve import Curve, Line, Point
from hpcdist.tools.analyze.logs.failures import with_failures
from hpcdist.util.text_files import NOT_TEXT, SAVE_AS_UTF_8, TextFileError, parse_json, printable, read_text

LONGEST_LINE = 2000  # characters; longer lines are not part of a table
_JSON = re.compile(r'\s*\{\s*["}]')
_NCCL_JSON = re.compile(r'"(nccl_version|out_of_place)"\s*:')
_COLOUR = re.compile(r"\x1b\[[\d;]*[A-Za-z]")
_PREFIX = re.compile(
    r"""^(?:\s*(?:
      \[[\w.@:,\[\]-]+\]<std(?:out|err)>:      # mpirun --tag-output
    | \[(?:rank)?\d+\]:?                       # mpiexec -l, torchrun
    | \d+:(?=\s|\#|$)                          # srun --label
    | \[?\d{4}-\d\d-\d\d[T\ ][\d:.,]+(?:Z|[-+][\d:]+)?\]?   # kubectl logs --timestamps
    | \[pod/[^\]]*\]                           # kubectl logs --prefix
    | >                                        # a quotation
    )\ ?)+""",
    re.VERBOSE,
)


def read(path: Path) -> list[Curve]:
    """Return the tables in a benchmark log, in their order. A size that was measured repeatedly gets its median time.

    A run that failed or hung before its first measurement is returned as a curve without points.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If it has neither a measurement nor a failed run.
    """
    where, text = printable(path), read_text(path, tolerant=True)
    found = _of_json(path, text) if _JSON.match(text) else _of_text(text)
    curves = sorted(found, key=lambda curve: curve.line)
    for curve in curves:
        sizes = grouped((point for point in curve.points if point.usable), lambda point: point.size)
        curve.points = [Point(size, median(point.seconds for point in sizes[size])) for size in sorted(sizes)]
        curve.cycles = {size: [point.seconds for point in each] for size, each in sizes.items() if len(each) > 1}
    unread = [curve.line for curve in curves if curve.end and not (curve.points or curve.failed or curve.wrong)]
    undecoded = _undecoded_lines(text)
    if not (curves := [curve for curve in curves if curve.points or curve.failed or curve.wrong]):
        raise TextFileError(
            f"{where}: found no table of sizes and times; expected the output of nccl-tests, OSU, IMB or hpcdist sweep"
            " (its log or its JSON)" + "".join(f"; {note}" for note in undecoded)
        )
    if unread:
        curves[-1].notes.append(f"the run at line {unread[0]} finished, but has no row with a measurement")
    curves[-1].notes += undecoded
    return curves


def _undecoded_lines(text: str) -> list[str]:
    """Return a note if bytes that are not text may have hidden a measurement."""
    if NOT_TEXT not in text:
        return []
    lines = [number for number, line in enumerate(text.split("\n"), 1) if NOT_TEXT in line and re.search(r"\d", line)]
    if not lines:
        return []
    where = f"line {lines[0]} has" if len(lines) == 1 else f"{len(lines)} lines from line {lines[0]} on have"
    return [f"{where} bytes that are not text, so measurements may be missing; {SAVE_AS_UTF_8}"]


def is_sweep_json(path: Path) -> bool:
    """Return whether a file is JSON, and not that of nccl-tests."""
    text = read_text(path, tolerant=True)
    return bool(_JSON.match(text)) and not _NCCL_JSON.search(text)


def _of_json(path: Path, text: str) -> list[Curve]:
    document = parse_json(text, printable(path))
    if not _NCCL_JSON.search(text):
        return list(sweeps.read_results(document, path))
    try:
        return list(nccl_tests.read_json(document))
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise TextFileError(f"{printable(path)}: not valid JSON output of nccl-tests ({error!r:.80})") from None


def _of_text(text: str) -> list[Curve]:
    lines: list[Line] = [
        (number, _PREFIX.sub("", _COLOUR.sub("", line)).replace("\xa0", " "))
        for number, line in enumerate(text.split("\n"), 1)
        if len(line) <= LONGEST_LINE
    ]
    return with_failures(list(_tables(lines)), lines)


def _tables(lines: list[Line]) -> Iterator[Curve]:
    starts = [at for at, (_, line) in enumerate(lines) if "Collective test starting:" in line]
    others: list[Line] = []
    for start, end in pairwise(sorted({0, *starts, len(lines)})):
        if sweeps.START in lines[start][1]:
            ended = next((at for at in range(start, end) if "Collective test concluded" in lines[at][1]), end)
            yield from sweeps.read_text(lines[start : min(ended + 1, end)])
            start = ended
        others += lines[start:end]
    for reader in (nccl_tests.read_text, mpi_benchmarks.read_osu, mpi_benchmarks.read_imb):
        yield from reader(others)
