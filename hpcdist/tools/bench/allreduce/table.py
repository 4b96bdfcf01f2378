"""Render the all-reduce benchmark report as Markdown tables of time ratios by buffer size.

Results that miss a performance target are shown in bold.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

from hpcdist.sweep.report import format_cost_model
from hpcdist.tools.bench.allreduce import by_algorithm, by_pattern, cells
from hpcdist.tools.bench.allreduce.cells import Cell, Column
from hpcdist.tools.bench.allreduce.compare import LIMIT, SLOWER, Group, Point, groups
from hpcdist.tools.bench.allreduce.ratios import TIE
from hpcdist.tools.bench.allreduce.record import (
    AGAIN,
    ALGORITHMS,
    CALLS,
    COMMITS,
    NETWORK,
    WRONG,
    AllreducePart,
    Report,
    Row,
    TuningAccuracy,
    near,
    place_label,
)
from hpcdist.tools.bench.allreduce.task import (
    ADDRESSES,
    AUTO,
    CALL,
    CHOOSING,
    COPY,
    HALVES,
    NAMES,
    ORDINARY,
    REGISTERED,
)
from hpcdist.tools.bench.harness import page
from hpcdist.tools.bench.harness.launch import HERE
from hpcdist.tools.bench.harness.peers import NEW, OLD
from hpcdist.util.sizes import format_bytes

ERROR = 0.15  # target: maximum median error of the cost model
NEAR = 0.95  # target: fraction of sizes at which the selection table is within 5 % of the fastest
RIGHT = "All verified results were correct in every element."

EXPLANATION = f"""\
- Results are time ratios, because the machine's speed drifts. Each is the median over n rounds, with the 10th to 90th
  percentile in brackets. In a round, each library runs its own job, in a rotated and reversed order. Within a job, the
  cases are interleaved sample by sample on the same buffers, and their ratio is the median over samples.
- A sample is the slowest rank's time for several back-to-back calls after a barrier. The operation is an in-place
  float32 sum unless stated otherwise. Buffers are refilled before each sample with nonzero values that do not overflow.
  On one machine, an untimed call of the same case precedes each sample.
- Each case is verified once per job, element by element. WRONG marks a case that gave an incorrect result in any job.
- A ratio from 1/{TIE} to {TIE} is a tie; below that, hpcdist is faster. **Bold** marks a missed target.
- "hpcdist" is a plan bound to one reused ordinary array, with the `auto` algorithm. "registered" is a plan on an array
  from `hpcdist.empty`. "blocking call" is `hpcdist.allreduce` on the same reused ordinary array.
- "best" is the fastest library at each size, and hpcdist is shown on the MPI library where it is fastest. Both are
  chosen by median time, among the libraries that took part in at least half of the rounds.
- The libraries use their default algorithm selection. Where noted above, hpcdist uses selection tables tuned on the
  same ranks just before the run. Open MPI and MPICH can also be tuned (`hpcdist export`), but were not.
- Unless a table is marked "C", MPI libraries are called through mpi4py with pre-bound arguments. A call from C takes
  about 0.5 us less, which matters for small buffers.
- "memcpy" is a copy of the buffer, made by all ranks at the same time.
"""
OF_THE_NETWORK = """\
- Utilization is the time to send 2(p-1)/p of the buffer at the link rate, divided by the measured time. The raw TCP
  baseline sends that many bytes to one neighbour while receiving as many from the other, without MPI.
- The links' token buckets are drained before each sample. Refill is what they regain before the sample starts, as a
  fraction of the bytes that a link must carry. It inflates utilization by that much: at 1 Gbit/s, up to 1 MiB.
- CPU load is the fraction of the machine's cores that was busy during the samples. Waiting MPI ranks busy-poll, but
  raw TCP does not. If raw TCP itself keeps the cores busy, the CPUs are the bottleneck.
"""
OF_ADDRESSES = f"""\
Each column is a buffer offset within a page, in bytes. Cells show hpcdist's time over the fastest library's at that
offset. Both run in that library's jobs and are paired by sample, although hpcdist may be faster on another MPI library.
Brackets give the one-sided 95 % confidence bounds of the median over rounds, from order statistics. **Bold** marks an
upper bound above {cells.NEAR_BEST}, or above {cells.NEAR_BEST_SMALL} for sizes below {format_bytes(cells.SMALL)}.
"worst / best" is hpcdist's time at its slowest offset over its fastest, in **bold** if the median exceeds
{cells.APART}.
"""
OF_COMMITS = f"""\
Cells show the new commit's time over the old commit's, from interleaved jobs. Brackets give the one-sided 95 %
confidence bounds of the median over rounds, from order statistics. **Bold** marks a lower bound above {SLOWER}. Such
sizes are measured again, and the repeated measurement counts.
"""
TABLES_OF_THE_NETWORK = "- The selection tables for `auto` were tuned on Open MPI and used with all MPI libraries.\n"


def text(report: Report, figures: Mapping[str, str] | None = None) -> str:
    """Render the all-reduce report as Markdown. `figures` maps figure names, such as "node-2", to image files."""
    judgements = [part.judgement for part in report.parts.values() if part.judgement]
    versions = {peer: version for part in report.parts.values() for peer, version in part.peers.items()}
    body = [f"- {peer}: {version}" for peer, version in versions.items()]
    body += ["", EXPLANATION, *_groups(report.rows, figures or {}), *_tuning_accuracy(judgements)]
    return page.page(
        "All-reduce compared with MPI libraries and Gloo",
        report,
        body,
        RIGHT,
        lambda name: _selection_note(report.parts[name]),
    )


def _groups(rows: Sequence[Row], figures: Mapping[str, str]) -> Iterator[str]:
    """Yield the tables of all benchmarks in report order."""
    again = {(group.place, group.ranks, p.nbytes): p for group in groups(rows, AGAIN) for p in group.points}
    tables = TABLES_OF_THE_NETWORK if any(row.tuned for row in rows if row.part == NETWORK) else ""
    algorithms = [*groups(rows, ALGORITHMS)]
    on_hosts = [group for group in algorithms if group.place != HERE]
    yield from _sections(groups(rows, CALLS), by_pattern.tables, (by_pattern.EXPLANATION,))
    yield from _sections(groups(rows, "node"), _node, figures=figures)
    yield from _sections([group for group in algorithms if group.place == HERE], _algorithms)
    yield from _sections(groups(rows, "halves"), _halves)
    yield from _sections(groups(rows, "addresses"), _addresses)
    yield from _sections(groups(rows, NETWORK), _network, ("# Virtual hosts", "", OF_THE_NETWORK + tables), figures)
    title = "# Each algorithm on virtual hosts"
    yield from _sections(on_hosts, by_algorithm.tables, (title, "", by_algorithm.EXPLANATION), figures)
    yield from _sections(
        groups(rows, COMMITS), partial(_commits, again), ("# Comparison of two commits", "", OF_COMMITS), {}
    )


def _sections(
    found: Iterable[Group],
    tables: Callable[[Group], Iterator[str]],
    head: Sequence[str] = (),
    figures: Mapping[str, str] | None = None,
) -> Iterator[str]:
    """Yield the Markdown of one benchmark: the introduction `head`, then the tables of each result group in `found`.

    If `figures` is given, each group also gets a heading and its image. Without results, nothing is yielded.
    """
    for number, group in enumerate(found):
        yield from head if number == 0 else ()
        yield from () if figures is None else _picture(group, figures)
        yield from tables(group)


def _selection_note(part: AllreducePart) -> str:
    """Return a header note on whether "auto" used a selection table or a cost model in the report section `part`.

    Returns "" if nothing in that section used "auto".
    """
    rows = [row for row in part.rows if not CHOOSING.isdisjoint(row.us)]
    without = dict.fromkeys(f"{row.ranks} ranks of {row.peer}" for row in rows if not row.tuned)
    if any(row.predicted for row in rows):
        return f"; `auto` used a cost model fitted in the first job: {format_cost_model(part.model)}"
    if not any(row.tuned for row in rows):
        return "; `auto` used the default cost model" if rows else ""
    return "; `auto` used pre-tuned selection tables" + (
        f", but the default cost model on {', '.join(without)}" if without else ""
    )


def _picture(group: Group, figures: Mapping[str, str]) -> Iterator[str]:
    where = place_label(group.place)
    yield from [f"## {group.ranks} ranks, {where}", ""]
    yield from page.picture(f"{group.ranks} ranks, {where}", figures.get(group.name))


# --- one machine ---


def _node(group: Group) -> Iterator[str]:
    yield from _verdict(group, AUTO, "hpcdist")
    yield from _verdict(group, REGISTERED, "registered")
    yield ""
    columns: Sequence[Column] = (
        ("hpcdist / best", lambda p: cells.ratio(p.over_best(AUTO))),
        ("hpcdist ran on", lambda p: cells.peer(p.fastest_side(AUTO))),
        ("best library", lambda p: cells.peer(p.rival)),
        ("registered / best", lambda p: cells.ratio(p.over_best(REGISTERED))),
        ("registered / memcpy", lambda p: cells.ratio(p.on_fastest_mpi(REGISTERED, COPY), None)),
        ("registered / ordinary", lambda p: cells.ratio(p.on_fastest_mpi(REGISTERED, AUTO), None)),
        ("blocking call / plan", lambda p: cells.ratio(p.on_fastest_mpi(CALL, AUTO), None)),
        ("rounds", lambda p: str(p.rounds)),
    )
    yield from cells.table(group, columns)
    yield from _per_library(group)


def _per_library(group: Group) -> Iterator[str]:
    """Yield a table of hpcdist's time relative to each MPI library that it ran on, and the libraries' times."""
    yield from ["hpcdist's time relative to the MPI library it ran on, and each library's absolute time:", ""]
    columns: list[Column] = []
    for name in group.mpis:
        columns += [(f"hpcdist / {name}", cells.over_own(name, AUTO)), (f"algorithm on {name}", cells.chosen(name))]
    columns += [(f"{name} [us]", cells.took(name)) for name in group.libraries]
    yield from cells.table(group, columns)


def _verdict(group: Group, case: str, name: str) -> Iterator[str]:
    """Yield a line that counts the sizes at which hpcdist's variant `case` beats or ties the fastest library."""
    found = [point.over_best(case) for point in group.points]
    medians = [each.median for each in found if each and each is not WRONG]
    kept, faster = sum(median <= TIE for median in medians), sum(median < 1 / TIE for median in medians)
    summary = [f"faster at {faster}", f"a tie at {kept - faster}"]
    summary += [
        f"{what} at {found.count(each)}" for each, what in ((WRONG, "WRONG"), (None, "no ratio")) if each in found
    ]
    between = f", from {min(medians):.2f} to {max(medians):.2f}" if medians else ""
    yield f"- {name} / best: at most {TIE} at {kept} of {len(found)} sizes ({', '.join(summary)}){between}."


def _algorithms(group: Group) -> Iterator[str]:
    """Yield one table per MPI library, with each hpcdist algorithm's time over that of `MPI_Allreduce`."""
    for peer in group.mpis:
        yield from [f"## Time of each algorithm relative to {peer}, {group.ranks} ranks, one machine", ""]
        yield from cells.table(group, [(name, cells.over_own(peer, name)) for name in NAMES])


# --- half precision ---


def _halves(group: Group) -> Iterator[str]:
    yield from [
        f"## Half precision, {group.ranks} ranks, one machine",
        "",
        "Elements per second relative to float32; above 1, half precision is faster. Sizes are for float32.",
        "",
    ]
    columns = [
        (f"{half}, {kind}, {name}", cells.elements(name, half, kind))
        for name in group.mpis
        for half in HALVES
        for kind in (ORDINARY, REGISTERED)
    ]
    yield from cells.table(group, columns)


# --- addresses ---


def _addresses(group: Group) -> Iterator[str]:
    yield from [f"## Buffer alignment, {group.ranks} ranks, one machine", "", OF_ADDRESSES]
    for where, in_place in (("In place", True), ("Out of place (input offset to output offset)", False)):
        names = [name for name, (_, target) in ADDRESSES.items() if (target is None) == in_place]
        columns: list[Column] = [(name, cells.at_address(name)) for name in names]
        columns += [("worst / best", cells.worst_over_best(names)), ("rounds", lambda p: str(p.rounds))]
        yield from [f"{where}:", ""]
        yield from cells.table(group, columns)


# --- virtual hosts ---


def _network(group: Group) -> Iterator[str]:
    yield from _verdict(group, AUTO, "hpcdist")
    yield ""
    columns: list[Column] = [
        ("hpcdist / best", lambda p: cells.ratio(p.over_best(AUTO))),
        ("hpcdist ran on", lambda p: cells.peer(p.fastest_side(AUTO))),
        ("algorithm", lambda p: p.chosen(side.peer) if (side := p.fastest_side(AUTO)) else "-"),
        ("best library", lambda p: cells.peer(p.rival)),
        ("utilization, hpcdist", lambda p: cells.share(p.share_on_fastest_mpi(AUTO))),
        ("utilization, raw TCP", lambda p: cells.share(p.share(LIMIT))),
    ]
    columns += [(f"utilization, {name}", cells.share_of(name)) for name in group.libraries]
    columns += [
        ("CPU load, raw TCP", lambda p: cells.percent(p.cores(LIMIT))),
        ("CPU load, hpcdist", lambda p: cells.percent(p.cores(p.fastest_side(AUTO)))),
        ("CPU load, best", lambda p: cells.percent(p.cores(p.rival))),
        ("refill, hpcdist", lambda p: cells.percent(p.refill(p.fastest_side(AUTO)))),
        ("refill, best", lambda p: cells.percent(p.refill(p.rival))),
        ("rounds", lambda p: str(p.rounds)),
    ]
    yield from cells.table(group, columns)
    yield from _bottleneck(group)


def _bottleneck(group: Group) -> Iterator[str]:
    """Yield a sentence on whether the links or the CPUs limit raw TCP at the largest size."""
    share, cores = group.points[-1].share(LIMIT), group.points[-1].cores(LIMIT)
    if share is None or cores is None:
        return
    what = "link-bound" if share.median > 0.9 else "CPU-bound" if cores > 0.9 else "neither link-bound nor CPU-bound"
    size = format_bytes(group.points[-1].nbytes)
    used = f"{share.median:.0%} of the link rate and {cores:.0%} of the CPU cores"
    yield f"At {size}, raw TCP uses {used}, so it is {what}."
    yield ""


# --- two commits ---


def _commits(again: Mapping[tuple[str, int, int], Point], group: Group) -> Iterator[str]:
    columns: list[Column] = []
    for case in group.points[0].rows[0].us:
        new_over_old = cells.new_over_old(case)
        columns += [(case, new_over_old), (f"{case}, repeated", _repeated(group, again, new_over_old))]
    columns += [(f"algorithm, {name}", cells.chosen(name)) for name in (OLD, NEW)]
    yield from cells.table(group, [*columns, ("rounds", lambda p: str(p.rounds))])


def _repeated(group: Group, again: Mapping[tuple[str, int, int], Point], cell: Cell) -> Cell:
    """Return a column formatter that applies the formatter `cell` to a size's second measurement, if there is one."""
    return lambda p: cell(found) if (found := again.get((group.place, group.ranks, p.nbytes))) else "-"


def _tuning_accuracy(judgements: Sequence[TuningAccuracy]) -> Iterator[str]:
    if not judgements:
        return
    yield from [
        "## Accuracy of the cost model and the selection tables",
        "",
        f"Model error is the median of |predicted - measured| / measured; the target is at most {ERROR:.0%}. The next "
        "column is the fraction of sizes at which the table's choice was within 5 % of the fastest hpcdist algorithm "
        f"in a later sweep; the target is {NEAR:.0%} over all clusters. Where the choice trailed, the two algorithms "
        "were measured again on their own, and that result counts.",
        "",
    ]
    rows = [
        [
            f"{each.place}, {each.ranks} ranks",
            cells.bold(f"{each.model_error:.1%}", each.model_error > ERROR),
            "-" if each.near is None else f"{each.near:.0%}",
            ", ".join(f"{format_bytes(int(nbytes))}: {ratio:.2f}" for nbytes, ratio in each.worse.items()) or "-",
        ]
        for each in judgements
    ]
    overall = near(judgements)
    if overall is not None:
        summary = cells.bold(f"{overall:.0%}", overall < NEAR)
        rows.append([f"all {sum(each.sizes for each in judgements)} sizes", "", summary, ""])
    yield from page.rows(["cluster", "model error", "sizes within 5 %", "other sizes: choice / fastest"], rows)
