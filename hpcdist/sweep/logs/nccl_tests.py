"""Read the text and the JSON (-J) output of nccl-tests.

Older versions name neither the collective nor the ranks. Both then follow from the columns: `size` is `count` elements
times the number of ranks for some collectives, and `busbw / algbw` is a known function of the number of ranks.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, NamedTuple

from hpcdist.sweep.logs.curve import NCCL_TESTS, NUMBER, Curve, Line, Point

_PROGRAM = re.compile(
    r"\b(all_reduce|all_gather|reduce_scatter|alltoallv?|broadcast|reduce|sendrecv|gather|scatter|hypercube)_perf"
)
_NAMES = {"all_reduce": "allreduce", "all_gather": "allgather", "broadcast": "bcast"}
_RANK = re.compile(r"#\s+Rank\s+(\d+)(?:\s+Group\s+(\d+))?\s+Pid\s+\d+\s+on\s+(\S+)\s+device\s+\d+\s+\[(.*?)\]\s*(.*)")
_ROW = re.compile(r"\s*(\d{1,18})\s+(\d{1,18})\s+([a-z]\w*)\s+(?:([a-z]\w*)\b)?(.*)")
_DEBUG = re.compile(r"(?:[A-Za-z][\w.-]*:\d+:\d+ \[\d+\] |NCCL version ).*")  # may start in the middle of a row
_SETTING = re.compile(r"\b(NCCL_\w+) set by environment to (\S+?)\.?(?:\s|$)")
_NETWORK = re.compile(r"NCCL INFO Using network (.+)")
_TIMESTAMP = re.compile(r"\s\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d\s*$")
_FOOTER = re.compile(r"#\s*(Out of bounds values|Avg bus bandwidth)\s*:\s*(\d+\.?\d*)")
_ELEMENT = {"double": 8, "float": 4, "half": 2, "bfloat16": 2, "f8e4m3": 1, "f8e5m2": 1} | {
    f"{sign}int{bits}": bits // 8 for sign in ("", "u") for bits in (8, 32, 64)
}
HALVES = (4, 8)  # columns for each of out-of-place and in-place, without and with per-iteration statistics


class _Half(NamedTuple):
    """The out-of-place or the in-place columns of a row, as printed."""

    time: str
    busbw: str
    wrong: str


class _Row(NamedTuple):
    line: int
    size: int
    elements: int
    dtype: str
    op: str
    root: int
    halves: tuple[_Half, ...]

    @property
    def point(self) -> Point:
        """The out-of-place measurement, or the in-place one if there is no other."""
        return Point(self.size, float(self.halves[0].time) * 1e-6)


@dataclass
class _Run:
    """The output of one run of a test program."""

    program: str = ""
    gpus: dict[int, tuple[int, str, str]] = field(default_factory=dict)  # rank -> (group, host, name)
    settings: dict[str, str] = field(default_factory=dict)
    has_redop: bool = False
    rows: list[_Row] = field(default_factory=list)
    damaged: list[int] = field(default_factory=list)
    out_of_bounds: int = 0
    mean_busbw: str = ""


def read_text(lines: Iterable[Line]) -> Iterator[Curve]:
    """Yield the tables in the text output of any number of runs."""
    run, pending = _Run(), ""
    for number, text in lines:
        header, gpu, program = text.lstrip("# \t").startswith("size "), _RANK.search(text), _PROGRAM.search(text)
        program = None if "concluded" in text or _DEBUG.search(text) else program
        if run.rows and (header or gpu or program or "nThread" in text):
            yield from _curves(run)
            run, pending = _Run(), ""
        if program:
            run.program = program[1]
        elif gpu:
            run.gpus[int(gpu[1])] = int(gpu[2] or 0), gpu[3], _DEBUG.sub("", gpu[5]).strip()
        elif header:
            run.has_redop = "redop" in text
        elif footer := _FOOTER.search(text):
            if footer[1].startswith("Out"):
                run.out_of_bounds = int(float(footer[2]))
            else:
                run.mean_busbw = footer[2]
        else:
            run.settings |= dict(_SETTING.findall(text))
            if network := _NETWORK.search(text):
                run.settings["network"] = network[1].strip()
            pending = _add_row(run, number, pending, text)
    yield from _curves(run)


def _add_row(run: _Run, number: int, pending: str, text: str) -> str:
    """Add the row on a line to `run`. Return the start of a row that debug output has interrupted, or ""."""
    bare = _TIMESTAMP.sub("", _DEBUG.sub("", text))
    if pending and not _ROW.match(bare):
        if not NUMBER.match(bare.strip()):
            return pending
        bare = f"{pending} {bare}"
    elif pending:
        run.damaged.append(number)
    if not (found := _ROW.fullmatch(bare)) or found[3] not in _ELEMENT:
        return ""
    cells = found[5].split()
    root = cells.pop(0) if len(cells) % 2 else "-1"
    half = len(cells) // 2
    numbers = all(NUMBER.fullmatch(cell) or cell == "N/A" for cell in cells) and re.fullmatch(r"-?\d{1,9}", root)
    if half not in HALVES and _DEBUG.search(text):
        return bare
    if half not in HALVES or not numbers or "N/A" in (*cells[:3], *cells[half : half + 3]):
        run.damaged.append(number)
        return ""
    halves = tuple(_Half(cells[at], cells[at + 2], cells[at + 3]) for at in (0, half))
    run.rows.append(_Row(number, int(found[1]), int(found[2]), found[3], found[4] or "", int(root), halves))
    return ""


def read_json(document: dict[str, Any]) -> Iterator[Curve]:
    """Yield the tables in the JSON output of one run. A malformed document raises `KeyError` or `TypeError`."""
    program = _PROGRAM.search(" ".join(document.get("args", [])))
    run = _Run(program[1] if program else "", has_redop=True)
    variables = (each.partition("=") for each in document.get("env", []))
    run.settings = {name: value for name, _, value in variables if name.startswith("NCCL_")}
    config = document.get("config", {})
    for each in config.get("devices", []):
        # A process with several GPUs (-g) lists only its first one.
        for offset in range(min(64, config.get("ngpus", 1) * config.get("nthreads", 1))):
            run.gpus[each["rank"] + offset] = each.get("group", 0), each["hostname"], each["device_info"].strip()
    for row in document["results"]:
        halves = tuple(
            _Half(f"{half.get('time', half.get('cpu_time')):f}", f"{half['bus_bw']:f}", _wrong(half["nwrong"]))
            for half in (row.get("out_of_place"), row["in_place"])
            if half
        )
        run.rows.append(
            _Row(1, int(row["size"]), int(row["count"]), row["type"], row["redop"], int(row["root"]), halves)
        )
    run.out_of_bounds = int(document.get("out_of_bounds", {}).get("count", 0))
    return _curves(run)


def _wrong(count: float | None) -> str:
    return "N/A" if count is None else f"{count:.0f}"


def _curves(run: _Run) -> Iterator[Curve]:
    """Yield one curve per dtype and operation of a run."""
    tables: dict[tuple[str, str], list[_Row]] = {}
    for row in run.rows:
        tables.setdefault((row.dtype, row.op), []).append(row)
    job = _job(run)
    for (dtype, op), rows in tables.items():
        if not (moved := [row for row in rows if row.point.usable and row.elements]):
            continue
        # Older versions print the largest rounding error, such as 2e-06, instead of a count.
        wrong = sum(int(half.wrong) for row in rows for half in row.halves if half.wrong.isdecimal())
        variant = dtype if op in ("", "none") else f"{dtype} {op}"
        curve = replace(job, line=rows[0].line, variant=variant, wrong=wrong or run.out_of_bounds, notes=[*job.notes])
        curve.points = [row.point for row in moved]
        _complete(curve, run, max(moved, key=lambda row: row.size))
        yield curve


def _job(run: _Run) -> Curve:
    """Return a curve without points that has the facts in a run's header."""
    curve = Curve(NCCL_TESTS, 0, _NAMES.get(run.program, run.program), device="GPU", nccl=True, settings=run.settings)
    if run.damaged:
        curve.notes.append(f"skipped {len(run.damaged)} damaged rows, the first near line {run.damaged[0]}")
    if run.gpus:
        groups, hosts, names = (Counter(column) for column in zip(*run.gpus.values(), strict=True))
        curve.groups, curve.device = len(groups), " and ".join(names)
        if len(run.gpus) == max(run.gpus) + 1:  # people shorten the list when they paste it
            curve.ranks, curve.hosts, curve.ranks_per_host = len(run.gpus), len(hosts), max(hosts.values())
    return curve


def _complete(curve: Curve, run: _Run, row: _Row) -> None:
    """Derive the collective and the number of ranks from the columns of the largest `row`, where they are missing."""
    parts = round(row.size / (row.elements * _ELEMENT.get(row.dtype, math.inf))) if row.dtype in _ELEMENT else 1
    low, high = _bus_factor(run, row)
    if not curve.collective:
        curve.collective = _collective(run, row, parts, low > 1, curve.ranks)
        if curve.collective:
            curve.notes.append(f"the log does not name the collective; its columns are those of {curve.collective}")
    ranks = parts if parts > 1 else 0
    if curve.collective == "allreduce" and high < 2:  # the factor is 2 (p - 1) / p
        possible = range(math.ceil(2 / (2 - low) - 1e-9), math.floor(2 / (2 - high) + 1e-9) + 1)
        ranks = possible[0] if len(possible) == 1 and not curve.ranks else 0
        if curve.ranks and possible and curve.ranks < possible[0]:  # the list of devices was cut off
            ranks = possible[0] if len(possible) == 1 else 0
            curve.ranks = curve.hosts = 0
    if ranks and ranks != curve.ranks and curve.groups == 1:
        curve.ranks, curve.hosts = ranks, 0
        curve.notes.append(f"the log does not list all ranks; its columns imply {ranks}")


def _collective(run: _Run, row: _Row, parts: int, twice: bool, ranks: int) -> str:
    """Return the collective that prints such a row, or "" if several do. `twice` says that busbw exceeds algbw."""
    reduces = row.op not in ("", "none")
    checked = [half.wrong != "N/A" for half in row.halves]
    only_out_of_place = checked == [True, False]  # alltoall and sendrecv cannot run in place
    if row.root >= 0:
        return "" if parts > 1 else "reduce" if reduces else "bcast"
    if parts > 1:
        if reduces:
            return "reduce_scatter"
        if only_out_of_place or (run.has_redop and not row.op):
            return "alltoall"
        return "allgather" if all(checked) else ""
    if not reduces:
        return ""
    if twice or (all(checked) and ranks in (0, 2)):
        return "allreduce"
    return "sendrecv" if only_out_of_place or ranks > 2 else ""


def _bus_factor(run: _Run, row: _Row) -> tuple[float, float]:
    """Return the range of busbw / algbw that the rounded figures allow. The footer's mean has the most digits."""

    def algbw(each: _Row, half: _Half, sign: int) -> float:
        return each.size / 1e3 / max(1e-9, _rounded(half.time, sign))

    first = row.halves[0]
    low, high = (_rounded(first.busbw, sign) / algbw(row, first, sign) for sign in (-1, 1))
    if run.mean_busbw:
        means = (fmean(algbw(each, half, sign) for each in run.rows for half in each.halves) for sign in (-1, 1))
        least, most = (_rounded(run.mean_busbw, sign) / mean for sign, mean in zip((-1, 1), means, strict=True))
        if least <= high and most >= low:  # otherwise rows are missing
            low, high = max(low, least), min(high, most)
    return low, high


def _rounded(text: str, sign: int) -> float:
    """Return the lowest (`sign` -1) or highest (1) number that is printed as `text`."""
    digits, _, exponent = text.lower().partition("e")
    return float(text) + sign * 0.5 * 10.0 ** (min(99, int(exponent or 0)) - len(digits.partition(".")[2]))
