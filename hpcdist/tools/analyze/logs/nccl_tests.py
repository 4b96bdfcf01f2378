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
from statistics import fmean, median
from typing import Any, NamedTuple

from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.logs.curve import NCCL_TESTS, NO_ROWS, NUMBER, Curve, Line, Point, quoted
from hpcdist.tools.analyze.logs.nccl_debug import MESSAGE, DebugOutput
from hpcdist.util.sizes import format_bytes

_PROGRAM = re.compile(
    r"\b(all_reduce|all_gather|reduce_scatter|alltoallv?|broadcast|reduce|sendrecv|gather|scatter|hypercube)_perf"
)
_NAMES = {"all_reduce": "allreduce", "all_gather": "allgather", "broadcast": "bcast"}
_RANK = re.compile(
    r"\bRank\s+(\d{1,9})(?:\s+Group\s+(\d{1,9}))?\s+Pid\s+\d+\s+on\s+(\S+)\s+device\s+\d+\s+\[(.*?)\]\s*(.*)"
)
_ROW = re.compile(r"\s*(\d{1,18})\s+(\d{1,18})\s+([a-z]\w*)\s+(?:([a-z]\w*)\b)?(.*)")
_HEADER = re.compile(r"[#\s]*size\s+count\s")
_SIZES = re.compile(r"maxBytes\s+(\d{1,18})\s+step:\s+(\d{1,18})\((factor|bytes)\)")
_LABEL = re.compile(r"\[[\w.@:,\[\]-]+\]<std(?:out|err)>:|\[\d+\]:?|(?<=\s)\d+:(?=\s)")  # repeated after each flush
_ASSIGNMENT = re.compile(r"\b(NCCL_\w+)=[\"']?([\w^:;=.,/-]*\w)")
_COMMAND = re.compile(r"^[\s+$]*(?:export\s|env\s|NCCL_\w+=)|(?:^|\s)(?:-x|-e|-genv|--env|--export|mpirun|srun)\b")
_TUNING = re.compile(
    r"(?i)\s\S+\s+(RING|TREE|NVLS\w*|COLLNET\w*|PAT|N/A)\s+(SIMPLE|LL|LL128|N/A)(\s+\S+){5}\s*$"
)  # -U 1
_TIMESTAMP = re.compile(r"\s\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d\s*$")
_FOOTER = re.compile(r"(Out of bounds values|Avg bus bandwidth)\s*:\s*(\d{1,18}\.?\d*)")
_ELEMENT = {"double": 8, "float": 4, "half": 2, "bfloat16": 2, "f8e4m3": 1, "f8e5m2": 1} | {
    f"{sign}int{bits}": bits // 8 for sign in ("", "u") for bits in (8, 32, 64)
}
HALVES = (4, 8)  # columns for each of out-of-place and in-place, without and with per-iteration statistics
LEAST_ALGBW = 0.1  # GB/s; a lower rate is printed with too few digits to give the time
ROUNDING, SHORT_ROUNDING = 1e-2, 0.5  # no rounding error is this large, for dtypes of over 2 bytes and for the others


class _Half(NamedTuple):
    """The out-of-place or the in-place columns of a row, as printed."""

    time: str
    algbw: str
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


@dataclass
class _Run:
    """The output of one run of a test program."""

    program: str = ""
    start: int = 0  # the first line that the program printed
    end: int = 0  # the last line of its footer
    announced: bool = False  # whether the log has the start of the output, so that it should have the end too
    sizes: tuple[int, int, str] | None = None  # the largest size, the step, and "factor" or "bytes"
    gpus: dict[int, tuple[int, str, str]] = field(default_factory=dict)  # rank -> (group, host, name)
    settings: dict[str, str] = field(default_factory=dict)
    debug: DebugOutput = field(default_factory=DebugOutput)
    header: str = ""
    rccl: bool = False
    cpu_time: bool = False  # whether the time column has the CPU's time to launch the operation (-C 1)
    rows: list[_Row] = field(default_factory=list)
    damaged: list[int] = field(default_factory=list)
    out_of_bounds: int | None = None
    mean_busbw: str = ""
    failed_check: str = ""

    def point(self, row: _Row) -> Point:
        """Return the out-of-place measurement of a row, or the in-place one if there is no other."""
        half = row.halves[0]
        if not self.cpu_time:
            return Point(row.size, float(half.time) * 1e-6)
        return Point(row.size, row.size / 1e9 / float(half.algbw) if float(half.algbw) >= LEAST_ALGBW else 0.0)


def read_text(lines: Iterable[Line]) -> Iterator[Curve]:
    """Yield the tables in the text output of any number of runs."""
    run, pending = _Run(), ""
    exported: dict[str, str] = {}
    for number, text in lines:
        debug = "CCL " in text and bool(MESSAGE.search(text) or "NCCL WARN" in text)
        header, gpu = _HEADER.match(text), _RANK.search(text)
        program = None if "concluded" in text or debug else _PROGRAM.search(text)
        starting, sizes = bool(program) and "test starting" in text, "nThread" in text
        command = not debug and "NCCL_" in text and (program or _COMMAND.search(text))
        assigned = dict(_ASSIGNMENT.findall(text)) if command else {}
        if run.rows:
            is_next = bool(header or gpu or program or sizes or assigned or (run.end and "Bootstrap" in text))
        else:  # a run without rows ends where its header starts again
            is_next = bool(run.sizes or run.gpus or run.header) and (starting or sizes or bool(assigned and program))
        if is_next:
            yield from _curves(run)
            run, pending = _Run(settings=dict(exported)), ""
        if starting or sizes or header or gpu:
            run.start, run.announced = run.start or number, run.announced or starting or sizes
        run.settings |= assigned
        run.rccl |= "rccl-tests" in text or "RCCL version" in text
        if re.match(r"[\s+$]*export\s", text):
            exported |= assigned
        if debug or "NCCL INFO" in text:
            run.debug.add(text, quoted(number, text))
        if program:
            run.program = program[1]
        elif limits := _SIZES.search(text):
            run.sizes = int(limits[1]), int(limits[2]), limits[3]
        elif gpu:
            run.gpus[int(gpu[1])] = int(gpu[2] or 0), gpu[3], MESSAGE.sub("", gpu[5]).strip()
        elif header:
            run.header, run.cpu_time = text, "cputime" in text
        elif footer := _FOOTER.search(text):
            run.end = number
            if footer[1].startswith("Out"):
                run.out_of_bounds = int(float(footer[2]))
            else:
                run.mean_busbw = footer[2]
                run.failed_check = quoted(number, text) if "FAILED" in text else ""
        elif "test concluded" in text and run.rows:
            run.end = run.end or number
        else:
            pending = _add_row(run, number, pending, text)
    yield from _curves(run)


def _add_row(run: _Run, number: int, pending: str, text: str) -> str:
    """Add the row on a line to `run`. Return the start of a row that debug output has interrupted, or ""."""
    interrupted = MESSAGE.search(text) if "CCL " in text or "] " in text else None
    bare = _LABEL.sub(" ", _TIMESTAMP.sub("", text[: interrupted.start()] if interrupted else text))
    if pending and not _ROW.match(bare):
        if not NUMBER.match(bare.strip()):
            return pending
        bare = f"{pending} {bare}"
    elif pending:
        run.damaged.append(number)
    if not (found := _ROW.fullmatch(bare)) or found[3] not in _ELEMENT:
        return ""
    cells = found[5].split()
    if len(cells) > 2 * HALVES[0] and (tuning := _TUNING.search(found[5])):
        cells = found[5][: tuning.start()].split()
    root = cells.pop(0) if len(cells) % 2 else "-1"
    half = len(cells) // 2
    for at in (3, half + 3) if half in HALVES else ():
        if cells[at].lstrip("-") in ("nan", "inf"):  # the error of a result that is not a number
            cells[at] = "1"
    numbers = all(NUMBER.fullmatch(cell) or cell == "N/A" for cell in cells) and re.fullmatch(r"-?\d{1,9}", root)
    if half not in HALVES and interrupted:
        return bare
    if half not in HALVES or not numbers or "N/A" in (*cells[:3], *cells[half : half + 3]):
        run.damaged.append(number)
        return ""
    halves = tuple(_Half(*cells[at : at + 4]) for at in (0, half))
    # An excerpt may lack the heading "cputime". The time is then far too short for the printed bandwidth.
    time, algbw = float(cells[0]), float(cells[1])
    run.cpu_time |= algbw >= LEAST_ALGBW and 0 < 3e3 * algbw * time < int(found[1])
    run.start = run.start or number
    run.rows.append(_Row(number, int(found[1]), int(found[2]), found[3], found[4] or "", int(root), halves))
    return ""


def read_json(document: dict[str, Any]) -> Iterator[Curve]:
    """Yield the tables in the JSON output of one run. A malformed document raises `KeyError` or `TypeError`."""
    program = _PROGRAM.search(" ".join(document.get("args", [])))
    run = _Run(program[1] if program else "", start=1, end=1, header="redop")
    variables = (each.partition("=") for each in document.get("env", []))
    run.settings = {name: value for name, _, value in variables if name.startswith("NCCL_")}
    config = document.get("config", {})
    for each in config.get("devices", []):
        # A process with several GPUs (-g) lists only its first one.
        for offset in range(min(64, config.get("ngpus", 1) * config.get("nthreads", 1))):
            run.gpus[each["rank"] + offset] = each.get("group", 0), each["hostname"], each["device_info"].strip()
    for row in document["results"]:
        measured = [half for half in (row.get("out_of_place"), row["in_place"]) if half]
        run.cpu_time |= "time" not in measured[0]
        halves = tuple(map(_json_half, measured))
        run.rows.append(
            _Row(1, int(row["size"]), int(row["count"]), row["type"], row["redop"], int(row["root"]), halves)
        )
    run.out_of_bounds = int(document.get("out_of_bounds", {}).get("count", 0))
    return _curves(run)


def _json_half(half: dict[str, Any]) -> _Half:
    wrong = "N/A" if half["nwrong"] is None else f"{half['nwrong']:.0f}"
    return _Half(f"{half.get('time', half.get('cpu_time')):f}", f"{half['alg_bw']:f}", f"{half['bus_bw']:f}", wrong)


def _curves(run: _Run) -> Iterator[Curve]:
    """Yield one curve per dtype and operation of a run."""
    tables = grouped(run.rows, lambda row: (row.dtype, row.op))
    job = _job(run)
    if run.start and not run.rows:
        stopped = run.out_of_bounds is None and not run.mean_busbw
        yield replace(job, line=run.start, unfinished=NO_ROWS * stopped, wrong=run.out_of_bounds or 0)
    for (dtype, op), rows in tables.items():
        variant = dtype if op in ("", "none") else f"{dtype} {op}"
        curve = replace(job, line=rows[0].line, variant=variant, notes=[*job.notes])
        if moved := [row for row in rows if run.point(row).usable and row.elements]:
            curve.points = [run.point(row) for row in moved]
            sizes = grouped(moved if not run.cpu_time else (), lambda row: row.size)
            curve.in_place = {
                size: 1e-6 * median(float(row.halves[-1].time) for row in each) for size, each in sizes.items()
            }
            curve.slowest = {
                size: 1e-6 * max(float(half.time) for row in each[1:] for half in row.halves)
                for size, each in sizes.items()
                if len(each) > 1
            }
            _complete(curve, run, max(moved, key=lambda row: row.size))
        curve.wrong = _wrong_values(run, rows, curve.collective)
        yield curve


def _wrong_values(run: _Run, rows: list[_Row], collective: str) -> int:
    """Count the wrong results. Older versions print the largest error, such as 2e-06, instead of a count."""
    cells = [half.wrong for row in rows for half in row.halves if half.wrong != "N/A"]
    # A count of a million or more is printed with an exponent.
    counts = (cell for cell in cells if cell.isdecimal() or "#wrong" in run.header or float(cell) >= 1e6)
    if counted := sum(int(min(float(cell), 1e18)) for cell in counts) or run.out_of_bounds:
        return counted
    # alltoall and sendrecv cannot run in place, but printed an error for it, which the summary ignores.
    checked = 1 if collective in ("alltoall", "sendrecv") or run.out_of_bounds == 0 else 2
    limit = ROUNDING if _ELEMENT.get(rows[0].dtype, 1) > 2 else SHORT_ROUNDING
    return sum(half.wrong != "N/A" and float(half.wrong) >= limit for row in rows for half in row.halves[:checked])


def _unfinished(run: _Run) -> str:
    """Return how the log shows that a run with rows stopped early, or ""."""
    if run.end or not run.announced or not run.rows:
        return ""
    last = run.rows[-1].size
    if not run.sizes:
        return f"the run ends after {format_bytes(last)} without its summary"
    largest, step, unit = run.sizes
    following = last * step if unit == "factor" else last + step
    if following > largest or last > 0.99 * largest:  # sizes are rounded down to a multiple of the ranks
        return ""
    return f"the run ends after {format_bytes(last)} without its summary, but was to reach {format_bytes(largest)}"


def _job(run: _Run) -> Curve:
    """Return a curve without points that has the facts in a run's header."""
    curve = Curve(NCCL_TESTS, 0, _NAMES.get(run.program, run.program), nccl=True, debug=run.debug)
    curve.device = "AMD GPU" if run.rccl else "GPU"
    curve.settings = run.settings | run.debug.settings
    curve.start, curve.end, curve.unfinished = run.start, run.end, _unfinished(run)
    curve.failed_check = run.failed_check
    if run.damaged:
        curve.notes.append(f"skipped {len(run.damaged)} damaged rows, the first near line {run.damaged[0]}")
    if run.cpu_time:
        curve.notes.append("the log has the CPU's launch times (-C 1), so the times are derived from algbw")
    if not run.gpus:
        return curve
    listed = [run.gpus[rank] for rank in sorted(run.gpus)]
    groups, hosts, names = (Counter(column) for column in zip(*listed, strict=True))
    curve.groups, curve.host_names = len(groups), tuple(hosts)
    curve.device = " and ".join(filter(None, names)) or curve.device
    if len(run.gpus) <= max(run.gpus):  # people shorten the list when they paste it
        curve.ranks_per_host = _first_hosts_ranks(run) if len(groups) == 1 else 0
        return curve
    placed = Counter((group, host) for group, host, _ in listed)
    first = [count for (group, _), count in placed.items() if group == listed[0][0]]
    curve.ranks, curve.hosts, curve.ranks_per_host = sum(first), len(first), max(first)
    if len(set(groups.values())) == len(set(placed.values())) == 1:
        curve.groups_per_host = max(Counter(host for _, host in placed).values())
    return curve


def _first_hosts_ranks(run: _Run) -> int:
    """Return the ranks per host if a shortened list shows where the first host's block of ranks ends, or else 0."""
    hosts = {rank: run.gpus[rank][1] for rank in sorted(run.gpus)}
    other = next((rank for rank, host in hosts.items() if host != hosts.get(0)), 0)
    return other if other > 1 and other - 1 in hosts else 0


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
            curve.ranks, curve.hosts, curve.ranks_per_host = 0, 0, _first_hosts_ranks(run)
    if ranks and ranks != curve.ranks and curve.groups == 1:
        curve.ranks, curve.hosts, curve.ranks_per_host = ranks, 0, _first_hosts_ranks(run)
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
        if only_out_of_place or ("redop" in run.header and not row.op):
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
        if run.cpu_time:
            return max(1e-9, _rounded(half.algbw, -sign))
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
