"""Read the output of the OSU Micro-Benchmarks and of the Intel MPI Benchmarks (IMB)."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

from hpcdist.tools.analyze.logs.curve import IMB, NO_ROWS, NUMBER, OSU, Curve, Line, Point

PINGPONG, STREAM, TWO_STREAMS = "pingpong", "stream", "bidirectional stream"
_OSU_TITLE = re.compile(r"#\s*OSU (\w+)(-\w+)? (.+?) Test\b")
_OSU_NAMES = {
    "latency": PINGPONG,
    "bandwidth": STREAM,
    "bi-directional bandwidth": TWO_STREAMS,
    "all-to-all personalized exchange latency": "alltoall",
    "all-to-all latency": "alltoall",
    "broadcast latency": "bcast",
    "reduce_scatter_block latency": "reduce_scatter",
}
_OSU_DATATYPE = re.compile(r"#\s*Datatype:\s*(\w+)")
_IMB_TITLE = re.compile(r"#\s*Benchmarking (\S+)")
_IMB_RANKS = re.compile(r"#processes = (\d{1,9})")
_IMB_GROUPS = re.compile(r"\( *(\d{1,9}) groups of +(\d{1,9}) processes")
_IMB_VERSION = re.compile(r"Intel ?\(R\) MPI Benchmarks? (?:Suite V)?(\d{1,4})")
_IMB_TIMES = ("t_avg[usec]", "t[usec]")
_PER_RANK = ("allgather", "alltoall", "gather", "scatter")  # both tools print the size of one rank's part


def _numbers(text: str, least: int = 2) -> list[float]:
    """Return the leading numbers of a table's row, which starts with an integer size, or [] for another line."""
    cells = text.split()
    count = next((at for at, cell in enumerate(cells) if not NUMBER.fullmatch(cell)), len(cells))
    is_row = count >= least and cells[0].isdecimal() and len(cells[0]) < 19
    return [float(cell) for cell in cells[:count]] if is_row else []


def read_osu(lines: Iterable[Line]) -> Iterator[Curve]:
    """Yield the tables of OSU. It prints no number of ranks, but its point-to-point tests always have two."""
    curves: list[Curve] = []
    column = ""  # the heading after "Size" while the rows of a table follow
    for number, text in lines:
        if title := _OSU_TITLE.search(text):
            words = title[3].lower()
            name = _OSU_NAMES.get(words, words.removesuffix(" latency"))
            nccl, pair = title[1] == "NCCL", name in (PINGPONG, STREAM, TWO_STREAMS)
            device = "GPU" if nccl or title[2] else ""
            curves.append(
                Curve(OSU, number, name, per_rank=name in _PER_RANK, ranks=2 * pair, device=device, nccl=nccl)
            )
            column = ""
        elif not curves:
            continue
        elif datatype := _OSU_DATATYPE.search(text):
            if curves[-1].points:
                curves.append(replace(curves[-1], line=number, points=[], notes=[], wrong=0))
            curves[-1].variant = datatype[1]
        elif "Send Buffer on HOST" in text and "Receive Buffer on HOST" in text:
            curves[-1].device = ""
        elif heading := re.match(r"\s*#\s*Size\s+(.*)", text):
            column = heading[1] if not curves[-1].points else ""
            curves[-1].unfinished = NO_ROWS if column else ""
        elif text.lstrip().startswith("#") and curves[-1].points:
            column = ""
        elif column and (row := _numbers(text)):
            size, value = int(row[0]), row[1]
            is_rate = re.match(r"(Bandwidth \()?MB/s", column)
            curves[-1].points.append(Point(size, size / max(value, 1e-300) / 1e6 if is_rate else value * 1e-6))
            curves[-1].wrong += "Fail" in text
            curves[-1].unfinished = ""
        elif "DATA VALIDATION ERROR" in text:
            curves[-1].wrong = curves[-1].wrong or 1
    return iter(curves)


def read_imb(lines: Iterable[Line]) -> Iterator[Curve]:
    """Yield the tables of IMB, one per benchmark and number of processes, with the mean time over the ranks."""
    curves: list[Curve] = []
    columns: list[str] = []
    year, started = 2019, 0
    for number, text in lines:
        if version := _IMB_VERSION.search(text):
            year, started = int(version[1]), number
        elif title := _IMB_TITLE.search(text):
            name = title[1].lower().removeprefix("multi-").removesuffix("_block")
            per_rank = name in _PER_RANK or (name == "reduce_scatter" and year >= 2019)
            curves.append(Curve(IMB, number, name, per_rank=per_rank))
            columns = []
        elif not curves:
            continue
        elif "All processes entering MPI_Finalize" in text:
            for curve in curves:
                if curve.points and curve.line > started:
                    curve.end = number
        elif groups := _IMB_GROUPS.search(text):
            curves[-1].groups, curves[-1].ranks = int(groups[1]), int(groups[2])
        elif ranks := _IMB_RANKS.search(text):
            curves[-1].ranks = int(ranks[1])
        elif text.split()[:1] == ["#bytes"]:
            columns = text.split()
            curves[-1].unfinished = NO_ROWS if set(columns) & set(_IMB_TIMES) and not curves[-1].points else ""
        elif text.lstrip().startswith("#") and curves[-1].points:
            columns = []
        elif (timed := [name for name in _IMB_TIMES if name in columns]) and (row := _numbers(text, len(columns))):
            cells = dict(zip(columns, row, strict=False))
            curves[-1].points.append(Point(int(row[0]), cells[timed[0]] * 1e-6))
            curves[-1].wrong += bool(cells.get("defects"))
            curves[-1].unfinished = ""
    return iter(curves)
