"""Format sweep results as text: one nccl-tests table per algorithm or one wide table, plus header and summary."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from hpcdist.algorithms.custom import EXPLICIT_MAIN, as_explicit, is_code, is_custom, is_explicit
from hpcdist.collectives.choose import radix
from hpcdist.collectives.choose.table import Rule
from hpcdist.device.paths import AWARE, HOST
from hpcdist.sweep import deviation, kinds, tune
from hpcdist.sweep.collectives import (
    ALLREDUCE,
    BLOCKING,
    COLLECTIVES,
    IN_PLACE,
    NCCL_CALLS,
    OUT_OF_PLACE,
    PINGPONG,
    has_algorithm,
)
from hpcdist.sweep.record import (
    CALL,
    FASTEST,
    FIXED,
    TIE,
    UNDECIDED,
    Record,
    Report,
    by_route,
    compared,
    grouped,
    is_paired,
    labels,
    named,
    of_library,
    outcome,
    ranked,
    segment_name,
    slow_motion_notes,
    verdicts,
)
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

NCCL_TYPES = {
    "float64": "double",
    "float32": "float",
    "float16": "half",
}  # the others share their NumPy names
PROGRAM = "hpcdist sweep"

BUSBW = "# {words}: busbw = {formula}; algbw = bytes / time, decimal GB/s"
WIDTH = 100  # columns of a comment line
PARAMETERS_PER_LINE = 3  # cost model parameters that fit in WIDTH


def comment(text: str) -> list[str]:
    """Wrap `text` into comment lines of at most `WIDTH` columns, without splitting paths or option names."""
    return textwrap.wrap(
        text, WIDTH, initial_indent="# ", subsequent_indent="#   ", break_long_words=False, break_on_hyphens=False
    )


def busbw_line(collective: str, ranks: int) -> str:
    """Return the "#" line that names a collective and defines its bandwidths."""
    what = COLLECTIVES[collective]
    return BUSBW.format(words=what.words, formula=what.formula(ranks))


def head(report: Report) -> Iterator[str]:
    """Yield the "#" lines that open a sweep's output: machine, column definitions, cost model and any warnings."""
    machine, config = report.machine, report.config
    yield f"# Collective test starting: {PROGRAM}"
    hosts = ", ".join(machine["hosts"])
    yield from comment(f"{machine['mpi']}, {machine['ranks']} ranks on {hosts} ({machine['cpu']})")
    yield from (busbw_line(name, machine["ranks"]) for name in config["collective"].split(","))
    unit = "batches of back-to-back operations" if config["timing"] == "pipelined" else "operations after a barrier"
    yield f"# time = median over samples ({unit}), each timed on the slowest rank"
    yield f"# executor: {machine['executor']}"
    parameters = format_cost_model(report.model).split(", ")
    for start in range(0, len(parameters), PARAMETERS_PER_LINE):
        yield f"# {'' if start else 'cost model:':<11} {', '.join(parameters[start : start + PARAMETERS_PER_LINE])}"
    if machine.get("devices"):
        yield from comment(f"memory: {devices(machine['devices'])}")
        for rank, gpu in enumerate(machine["devices"].get("ranks", ())):
            yield f"#   rank {rank} on {gpu['host']}: {gpu['name']} at {gpu['address']}"
        yield "# times are measured on the host, from the call until the result is ready"
    if machine["ranks"] == 1:
        yield "# note: a single rank sends nothing, so busbw is 0"
    if machine.get("mpi_is_tuned"):
        yield "# note: a tuning file or a forced algorithm is active, and takes the place of MPI's default"
    if machine["oversubscribed"]:
        most, cores = max(machine["ranks_per_node"]), machine["cores_per_host"]
        yield f"# note: {most} ranks share {cores} cores; these timings are not comparable with other runs"


def devices(found: dict[str, Any]) -> str:
    """Describe the devices of a sweep: their kind, models, maximum ranks per device and software versions."""
    most = max(found["ranks_per_device"])
    gpus = [f"{number} x {name}" for name, number in found["names"].items()]
    shared = [f"up to {most} ranks on each"] if most > 1 else []
    versions = [f"{name} {number}" for name, number in found["versions"].items()]
    return ", ".join([found["kind"], *gpus, *shared, *versions])


def format_cost_model(model: dict[str, float | None]) -> str:
    """Format the cost model parameters that are set, in microseconds per message and nanoseconds per byte."""
    units = {
        "alpha": (1e6, "us/message"),
        "gap": (1e6, "us/message"),
        "beta": (1e9, "ns/B"),
        "gamma": (1e9, "ns/B reduced"),
        "burst": (2**-10, "KiB"),
    }
    texts = []
    for name, parameter in model.items():
        factor, unit = units[name.split("_")[-1]]
        if parameter or (parameter is not None and not name.startswith("burst")):
            texts.append(f"{name} {parameter * factor:.3g} {unit}")
    return ", ".join(texts)


def foot(records: Sequence[Record], failing: Iterable[str] = ()) -> Iterator[str]:
    """Yield the footer of a sweep's output in the nccl-tests format.

    Its "Out of bounds values" line counts the measurements that had a wrong result, not the wrong elements. A
    `failing` function without any measurement counts as one.
    """
    failed = sum(bool(record.wrong) for record in records) + len({*failing} - {row.algorithm for row in records})
    unchecked = sum(record.wrong is None for record in records)
    if failed:
        verdict = "FAILED"
    elif unchecked:
        verdict = f"in what was checked; {unchecked} NOT CHECKED"
    else:
        verdict = "OK"
    mean = sum(record.busbw for record in records) / len(records) if records else 0.0
    yield from [
        f"# {'Out of bounds values':<20} : {failed} {verdict}",
        f"# {'Avg bus bandwidth':<20} : {mean:.3g} GB/s",
        "#",
        f"# Collective test concluded: {PROGRAM}",
    ]


def fastest_summary(records: Sequence[Record], asked: Sequence[str] = ()) -> Iterator[str]:
    """Yield the summary of a sweep: the fastest of each kind per size, and the libraries' times.

    A second line has the unbeaten algorithms, explicit code, and those that the user has `asked` for.
    """
    wrong = {(record.collective, record.algorithm) for record in records if record.wrong}
    results = compared(tune.correct_records(records))
    of_mpi = grouped((row for row in results if row.algorithm.startswith((CALL, FIXED))), _place)
    remarks = set()
    has_plain = any(is_explicit(row.algorithm) for row in results)
    for kind, block, wanted in _tables(results, asked):
        first = block[0]
        has_nccl = any(record.algorithm in NCCL_CALLS.values() for record in block)
        if all(of_library(record.algorithm) for record in block):
            continue
        where = [_where(first.ranks, first.nodes, first.dtype, first.memory, first.route)]
        where += [word for word in (first.op, first.timing) if word not in ("sum", "none", "pipelined")]
        yield "#"
        has_own = any(is_custom(as_explicit(record.algorithm)) for record in block)
        title, ours = ("algorithm", "time") if has_own else ("hpcdist algorithm", "hpcdist")
        title += f" {kinds.WHERE[kind]}" if has_plain else ""
        width = max(NAME_WIDTH, *(len(record.algorithm) for record in block if not of_library(record.algorithm)))
        yield f"# Fastest {title}: {COLLECTIVES[first.collective].words}, {', '.join(where)}"
        yield from {f"#   MPI: {_path(r)}" for r in block if r.memory != HOST and r.algorithm.startswith(CALL)}
        header = ANSWER.format("size", "algorithm", "segment", f"{ours} (us)", "MPI (us)", f"{ours} / MPI", width=width)
        yield header + WITH_NCCL.format("NCCL (us)", f"{ours} / NCCL") if has_nccl else header
        absent = {name: "WRONG" if (first.collective, name) in wrong else "skipped" for name in wanted}
        for _, rows in sorted(grouped(block, lambda r: r.nbytes).items()):
            yield from _best(ranked(rows), of_mpi.get(_place(rows[0]), ()), has_nccl, absent, width)
            remarks |= {KEY} if is_paired(rows) else {KEY, UNPAIRED_KEY}
    for remark in sorted(remarks, reverse=True):
        yield from comment(remark)
    for remark in (*(_what_was_timed(results) if remarks else ()), *slow_motion_notes(records)):
        yield from comment(remark)
    measured = {record.algorithm for record in records}
    if skipped := [name for name in asked if name not in measured]:
        yield from comment(f"Skipped, for the reasons in the notes above: {', '.join(skipped)}")
    if wrong:
        yield from comment(f"Not compared, because of WRONG results: {', '.join(sorted({name for _, name in wrong}))}")


def _tables(results: Sequence[Record], asked: Sequence[str]) -> Iterator[tuple[str, list[Record], list[str]]]:
    """Yield the kind of each table of the summary, its results, and the algorithms that it must mention."""
    for alike in grouped(results, lambda row: (_conditions(row), row.memory)).values():
        names = [name for name in asked or named(alike) if has_algorithm(alike[0].collective, name)]
        groups = kinds.by_kind(sorted(alike, key=lambda row: of_library(row.algorithm)))
        for kind, rivals in groups.items():
            others = groups.keys() - {kind}
            wanted = [name for name in names if not of_library(name) and kinds.kind_of(name) not in others]
            yield from ((kind, block, wanted) for block in by_route(rivals, _conditions))


def _conditions(record: Record) -> tuple:
    return record.collective, record.ranks, record.nodes, record.dtype, record.op, record.timing


def _place(record: Record) -> tuple:
    return _conditions(record), record.memory, record.nbytes


NAME_WIDTH = 28  # the least width of the summary's column of names
ANSWER = "# {:>10}  {:<{width}}  {:>9}  {:>12}  {:>12}  {:>13}"
OF_MPI = "# {:>10}  {:<{width}}  {:>12}  {:>13}"
WITH_NCCL = "  {:>12}  {:>14}"
KEY = (
    "Times are in place, if possible. x: time over the fastest; =: a tie, within 5 %; ~: undecided, a larger "
    "difference within the spread"
)
UNPAIRED_KEY = "?: not known to be timed in the same rounds, so drift may have decided; sweep them together"
MARKS = {TIE: "=", UNDECIDED: "~"}
SPACE = "\N{NO-BREAK SPACE}"  # keeps an entry on one line


def _best(
    ranking: Sequence[Record], of_mpi: Sequence[Record], has_nccl: bool, absent: Mapping[str, str], width: int
) -> Iterator[str]:
    """Yield the lines of one size.

    Args:
        ranking: The results on one data path.
        of_mpi: Those of the MPI library, with all its algorithms and on all paths.
        has_nccl: Whether the table has NCCL's columns.
        absent: What to say of each named algorithm if it has no result.
        width: That of the column of names.
    """
    ours = [row for row in ranking if not of_library(row.algorithm)]
    if not ours:
        return
    best = ours[0]
    if not is_paired(ours):
        winner = "?"
    elif outcome(ours) == FASTEST:
        winner = best.algorithm
    else:
        winner = outcome(ours)
    by_name = {row.algorithm: row for row in ranking}
    columns = format_bytes(best.nbytes), winner, segment_name(best.segment_nbytes), digits(best.time_us_p50)
    line = ANSWER.format(*columns, *_against(best, by_name.get(COLLECTIVES[best.collective].library)), width=width)
    if has_nccl:
        line += WITH_NCCL.format(*_against(best, by_name.get(NCCL_CALLS.get(best.collective, ""))))
    yield line

    entries = []
    for row, verdict in zip(ours, verdicts(ours), strict=True):
        mark = "x" if winner == "?" else MARKS.get(verdict, "x")
        is_shown = mark != "x" or winner == "?" or row.algorithm in absent or is_code(row.algorithm)
        if is_shown and row.algorithm != winner:
            entries.append(f"{row.algorithm}{SPACE}{mark}{row.time_us_p50 / best.time_us_p50:.2f}")
    entries += [f"{name}{SPACE}{why}" for name, why in absent.items() if name not in by_name]
    for line in textwrap.wrap(", ".join(entries), WIDTH - 16, break_long_words=False, break_on_hyphens=False):
        yield f"#{'':15}{line}".replace(SPACE, " ")

    if len(of_mpi) > 1 or any(row.algorithm.startswith(FIXED) for row in of_mpi):
        fastest = min(of_mpi, key=lambda row: row.time_us_p50)
        label = f"MPI's fastest, {_with_path(fastest.algorithm, fastest)}"
        yield OF_MPI.format("", label, *_against(best, fastest), width=width + 25)  # it spans three columns


def _against(ours: Record, theirs: Record | None) -> tuple[str, str]:
    """Return the cells of a library's time, and of hpcdist's time over it."""
    if theirs is None:
        return "-", "-"
    pair = ranked([ours, theirs])
    mark = MARKS.get(outcome(pair), "") if is_paired(pair) else "?"
    return digits(theirs.time_us_p50), f"{mark}{ours.time_us_p50 / theirs.time_us_p50:.2f}"


def _what_was_timed(results: Sequence[Record]) -> Iterator[str]:
    """Yield what a reader of the summary must know about its baselines and its explicit code."""
    names = {row.algorithm for row in results}
    calls = [row for row in results if row.algorithm.startswith(CALL)]
    if why := kinds.explanation(sorted(names)):
        yield why
    if calls:
        yield (
            "MPI is the library's default algorithm, called through mpi4py: small arrays take about a microsecond "
            "longer than from C. Times are the slowest rank's, whereas OSU prints the mean."
        )
    if any(name.startswith(FIXED) for name in names):
        yield f"{FIXED}NAME is the forced setting. The library replaces an algorithm for which an array is too small."
    elif calls:
        is_measurable = all((row.collective, row.memory) == (ALLREDUCE, HOST) for row in calls)
        limit = "" if is_measurable else ", for the all-reduce of host arrays"
        yield f"The library's other algorithms may be faster. --library-algorithms times them{limit}."
    if names & {*NCCL_CALLS.values()}:
        yield "NCCL chooses its own algorithm, unless NCCL_ALGO is set, and is called through CuPy."
    doubling = BLOCKING + radix.DOUBLING
    if any(row.algorithm == doubling and row.memory == HOST and row.ranks == row.nodes > 2 for row in results):
        yield (
            f"{doubling}: up to {format_bytes(radix.MAX_RIDING)}, the same-call check carries the array, with the same "
            f"bits but in the steps of {radix.WHOLE_ARRAYS}. The plan {radix.DOUBLING} has one partner per step."
        )
    if phases := [name for name in EXPLICIT_MAIN if name in names]:
        yield (
            f"{', '.join(phases)}: only the phases are timed. hpcdist.explicit.allreduce, and so a copy of it, adds "
            "the same-call check, which matters for small arrays."
        )


def _where(ranks: int, nodes: int, dtype: str, memory: str, path: str) -> str:
    apart = "" if memory == HOST else f", {memory} memory, path {path}"
    return f"{ranks} ranks on {nodes} node{'s' if nodes > 1 else ''}, {dtype}{apart}"


def format_rules(rules: Sequence[Rule]) -> Iterator[str]:
    """Yield comment lines that list the rules of a selection table, by collective, ranks, dtype and size range."""
    for rule in rules:
        where = _where(rule.size, rule.nodes, rule.dtype, rule.memory, rule.path)
        yield f"# Selection table: {COLLECTIVES[rule.collective].words}, {where}"
        unbounded = "larger sizes" if len(rule.choose) > 1 else "all sizes"
        for bracket in rule.choose:
            sizes = unbounded if bracket.max_bytes is None else f"up to {format_bytes(bracket.max_bytes)}"
            segments = "default" if bracket.segment_nbytes is None else segment_name(bracket.segment_nbytes)
            yield f"#   {sizes:<16}  {bracket.algorithm}, segments: {segments}"


LIVE_ROW = "# {:>12}  {:>8}  {:>4}  {:<28}  {:>9}  {:>9}  {:>8}  {:>5}"
LIVE_HEADER = (
    "#",
    "# Each result as it is measured; the tables follow at the end",
    LIVE_ROW.format("bytes", "dtype", "op", "algorithm", "out (us)", "in (us)", "bus GB/s", "wrong"),
)


def live_rows(records: Sequence[Record], with_collective: bool) -> Iterator[str]:
    """Yield a "#" line for each algorithm at one size: its time out of place and in place, and the higher busbw."""
    names = labels(records)
    for name, pair in grouped(records, lambda r: _with_path(names[r.algorithm, r.segment_nbytes], r)).items():
        first = pair[0]
        label = f"{first.collective} {name}" if with_collective else name
        times = dict.fromkeys((OUT_OF_PLACE, IN_PLACE), "-") | {r.placement: digits(r.time_us_p50) for r in pair}
        busbw = digits(max(record.busbw for record in pair))
        wrong = "N/A" if first.wrong is None else sum(record.wrong or 0 for record in pair)
        yield LIVE_ROW.format(first.nbytes, first.dtype, first.op, label, *times.values(), busbw, wrong)


def nccl(records: Sequence[Record]) -> Iterator[str]:
    """Yield one nccl-tests table for each algorithm, segment size, data path, dtype and operation."""
    names = labels(records)
    blocks = grouped(
        records, lambda r: (names[r.algorithm, r.segment_nbytes], r.memory, r.route, r.dtype, r.op, r.collective)
    )
    for block in blocks.values():
        details = [detail for detail in _how(block[0]) if all(detail in _how(record) for record in block)]
        yield from ["#", f"# Algorithm: {', '.join([block[0].algorithm, *details])}", "#", *NCCL_HEADER]
        yield from map(_nccl_row, grouped(block, lambda record: record.nbytes).values())


def _how(record: Record) -> Iterator[str]:
    """Yield details for the title of a result table: ping-pong locality, segment size, data path and executor."""
    if record.collective == PINGPONG:
        yield "inside a node" if record.nodes == 1 else "between two nodes"
    if segment_name(record.segment_nbytes) == "whole":
        yield "whole messages"
    elif record.segment_nbytes:
        yield f"segments of {format_bytes(record.segment_nbytes)}"
    if record.memory != HOST:
        yield f"{record.memory} memory, {_path(record)}"
    if record.executor:
        yield record.executor


def _path(record: Record) -> str:
    is_hidden = record.through_host and record.path == AWARE
    return f"path {record.route}" + ", but the library itself copies through the host" * bool(is_hidden)


def _with_path(name: str, record: Record) -> str:
    return name if record.path == HOST else f"{name}, {_short_path(record)}"


def _short_path(record: Record) -> str:
    return f"{record.node_path}+{record.path}" if record.node_path else record.path


MODEL_ROW = "# {:<28}  {:>9}  {:>8}  {:>4}  {:>10}  {:>12}  {:>12}"


def model(records: Sequence[Record]) -> Iterator[str]:
    """Yield a comment table that compares the measured times with the cost model's predictions."""
    predicted = [record for record in records if deviation.ratio(record) is not None]
    title = f"Cost model: predicted time, and measured / predicted time per placement (! if above {deviation.SLOW:g})"
    yield from _placement_table(predicted, title, "model (us)", lambda r: digits(r.predicted_us or 0.0), _ratio)


def runs(records: Sequence[Record]) -> Iterator[str]:
    """Yield a table, as "#" lines, of each measurement's lowest and highest median time under --repeat."""
    several = [record for record in records if record.runs > 1]
    title = "Repeated runs: range of the median time over the runs (us)"
    yield from _placement_table(several, title, "runs", lambda r: str(r.runs), _range)


def _placement_table(
    records: Sequence[Record], title: str, column: str, first: Callable[[Record], str], cell: Callable[[Record], str]
) -> Iterator[str]:
    """Yield a table, as "#" lines, for values that the nccl-tests format has no column for.

    Each line has `first(record)` under the heading `column`, then `cell(record)` for the out-of-place and the in-place
    record.
    """
    names = labels(records)
    rows = grouped(records, lambda r: (_with_path(names[r.algorithm, r.segment_nbytes], r), r.nbytes, r.dtype, r.op))
    if rows:
        yield from ["#", f"# {title}"]
        yield MODEL_ROW.format("algorithm", "size", "type", "op", column, "out-of-place", "in-place")
    for (name, nbytes, dtype, op), row in rows.items():
        found = {record.placement: cell(record) for record in row}
        cells = first(row[0]), found.get(OUT_OF_PLACE, "-"), found.get(IN_PLACE, "-")
        yield MODEL_ROW.format(name, format_bytes(nbytes), dtype, op, *cells)


def _range(record: Record) -> str:
    """Format the lowest and highest median time over the repetitions of --repeat, or "-" without repetitions."""
    return "-".join(map(digits, record.range)) if record.runs > 1 else "-"


def _ratio(record: Record) -> str:
    """Format the ratio of measured to predicted time, marked with "!" if the result is slow."""
    found = deviation.ratio(record)
    return "-" if found is None else f"{'! ' if deviation.slow(record) else ''}x{found:.2f}"


HALF = "  {:>7}  {:>8}  {:>8}  {:>6}"  # bandwidth columns are 2 wider than in nccl-tests, to fit 0.000273 GB/s


def _nccl_header() -> tuple[str, str, str]:
    left = "# {:>10}  {:>12}  {:>8}  {:>6}  {:>6}"
    names, units = ("time", "algbw", "busbw", "#wrong"), ("(us)", "(GB/s)", "(GB/s)", "")
    return (
        left.format("", "", "", "", "") + f"  {'out-of-place':^35}  {'in-place':^35} ",
        (left + HALF * 2 + " ").format("size", "count", "type", "redop", "root", *names, *names),
        (left + HALF * 2 + " ").format("(B)", "(elements)", "", "", "", *units, *units),
    )


NCCL_HEADER = _nccl_header()


def _nccl_row(pair: Sequence[Record]) -> str:
    first = pair[0]
    dtype = NCCL_TYPES.get(first.dtype, first.dtype)
    halves = dict.fromkeys((OUT_OF_PLACE, IN_PLACE), HALF.format("-", "-", "-", "-"))
    halves |= {record.placement: _nccl_half(record) for record in pair}
    return (
        f"{first.nbytes:12d}  {first.count:12d}  {dtype:>8}  {first.op:>6}  {-1:6d}"
        f"{halves[OUT_OF_PLACE]}{halves[IN_PLACE]}"
    )


def _nccl_half(record: Record) -> str:
    time, algbw, busbw = fit(record.time_us_p50, 7), fit(record.algbw, 8), fit(record.busbw, 8)
    return HALF.format(time, algbw, busbw, "N/A" if record.wrong is None else f"{record.wrong:g}")


def fit(value: float, width: int) -> str:
    """Format `value` for a table column of `width` characters.

    Values of at least 1 get up to two decimals, as in nccl-tests. Smaller values get three significant digits.
    """
    decimals = (2 - math.floor(math.log10(value)),) if 0 < value < 1 else (2, 1, 0)
    texts = (f"{value:{width}.{each}f}" for each in decimals)
    return next((text for text in texts if len(text) <= width), f"{value:{width}.{width - 6}e}")


# Columns of the wide table, which has one line per record: (heading, width, formatter).
WIDE: tuple[tuple[str, int, Callable[[Record], str]], ...] = (
    ("algorithm", 30, lambda r: r.algorithm),
    ("segment", 8, lambda r: segment_name(r.segment_nbytes)),
    ("size", 9, lambda r: format_bytes(r.nbytes)),
    ("dtype", 8, lambda r: r.dtype),
    ("op", 4, lambda r: r.op),
    ("placement", 12, lambda r: r.placement),
    ("memory", 6, lambda r: r.memory),
    ("path", 6, _short_path),
    ("executor", 15, lambda r: r.executor or "-"),
    ("p50 (us)", 10, lambda r: digits(r.time_us_p50)),
    ("run p50s (us)", 13, _range),
    ("min (us)", 10, lambda r: digits(r.time_us_min)),
    ("p99 (us)", 10, lambda r: digits(r.time_us_p99)),
    ("model (us)", 10, lambda r: "-" if r.predicted_us is None else digits(r.predicted_us)),
    ("p50/model", 9, _ratio),
    ("algbw", 8, lambda r: digits(r.algbw)),
    ("busbw", 8, lambda r: digits(r.busbw)),
    ("sent/rank", 10, lambda r: "-" if r.sent_bytes is None else format_bytes(r.sent_bytes)),
    ("#wrong", 6, lambda r: "N/A" if r.wrong is None else f"{r.wrong:g}"),
)


def wide_row(record: Record) -> str:
    """Format `record` as one line of `--format wide`, which includes the p99 time, predicted time and bytes sent."""
    return _columns([show(record) for _, _, show in WIDE])


def _columns(cells: Sequence[str]) -> str:
    """Join column texts into one line of `--format wide`: the first left-aligned, the others right-aligned."""
    widths = [width for _, width, _ in WIDE]
    first, *others = zip(cells, widths, strict=True)
    return "  ".join([f"{first[0]:<{first[1]}}", *(f"{cell:>{width}}" for cell, width in others)])


WIDE_HEADER = (
    "# run p50s: range over --repeat runs; model: time predicted by the fitted cost model",
    "# algbw and busbw are in GB/s; sent/rank: bytes sent per operation, mean over ranks",
    _columns(["# algorithm", *(name for name, _, _ in WIDE[1:])]),
)
