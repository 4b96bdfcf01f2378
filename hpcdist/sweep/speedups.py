"""Each algorithm's speed-up over a baseline that the user names: on the screen, and as a paper's table or figure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hpcdist.sweep import kinds, report, tune
from hpcdist.sweep.collectives import COLLECTIVES
from hpcdist.sweep.record import (
    FIXED,
    Record,
    compared,
    gpus_of,
    grouped,
    is_paired,
    on_default_route,
    ranked,
    short_names,
    speedup,
)
from hpcdist.util import atomic_files
from hpcdist.util.sizes import format_bytes
from hpcdist.util.text_files import printable

SUFFIXES = ".png", ".svg", ".pdf", ".md", ".tex"
SHARED_CORES = "Some of the jobs had more ranks than cores."
LATEX = {
    **{sign: f"\\{sign}" for sign in "#$%&_{}"},
    "\\": r"\textbackslash{}",
    "^": r"\textasciicircum{}",
    "~": r"\textasciitilde{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
}


class Table(NamedTuple):
    """The speed-ups of one collective, dtype and operation. The first row is the header."""

    caption: str
    rows: list[list[str]]


def require_known(baseline: str | None, labels: Sequence[tuple[str, str]], names: Collection[str]) -> None:
    """Raise `ValueError` unless the baseline and the labels are for some of the `names`, and tell them apart."""
    for option, name in (("--baseline", baseline), *(("--label", name) for name, _ in labels)):
        if name is not None and name not in names:
            raise ValueError(f"{option} must name one of the algorithms {', '.join(sorted(names))}; got {name!r}")
    shown = [dict(labels).get(name, name) for name in names]
    if twice := [text for text in shown if shown.count(text) > 1]:
        raise ValueError(f"--label must give each algorithm its own text; got {twice[0]!r} for two")


def comparable(records: Sequence[Record], baseline: str) -> list[Record]:
    """Return each correct algorithm's best result, wherever both the baseline and another algorithm have one."""
    rows = compared(on_default_route(tune.correct_records(records)))
    rows = [row for row in rows if row.algorithm == baseline or not row.algorithm.startswith(FIXED)]
    rankings = map(ranked, grouped(rows, lambda row: (_conditions(row), _place(row))).values())
    chosen = {row for ranking in rankings if ranking[1:] and baseline in _names(ranking) for row in ranking}
    return sorted((row for row in rows if row in chosen), key=_place)


def _conditions(row: Record) -> tuple[str, ...]:
    calls = "back-to-back calls" if row.timing == "pipelined" else "single calls"
    return COLLECTIVES[row.collective].words, row.dtype, row.op, f"{row.memory} memory", calls, row.library


def _place(row: Record) -> tuple[int, int, int]:
    return row.ranks, row.nodes, row.nbytes


def _names(rows: Sequence[Record]) -> list[str]:
    return [*dict.fromkeys(row.algorithm for row in rows)]


def tables(rows: Sequence[Record], baseline: str) -> Iterator[Table]:
    """Yield the tables for `rows` from `comparable`, with a column for each algorithm."""
    for conditions, alike in grouped(rows, _conditions).items():
        names = _names(alike)
        labels = {name: label + kinds.mark(name, names) for name, label in short_names(names).items()}
        rivals = [name for name in names if name != baseline]
        body = []
        for (ranks, nodes, nbytes), results in grouped(alike, _place).items():
            by_name = {row.algorithm: row for row in results}
            cells = [_cell(by_name[baseline], by_name.get(name)) for name in rivals]
            body.append([str(ranks), str(nodes), format_bytes(nbytes), *cells])
        caption = [
            f"Speed-up over {labels[baseline]}: {', '.join(word for word in conditions if word != 'none')}.",
            "Above 1 is faster. Parentheses hold the range that the spreads of the two times allow.",
        ]
        if any(cell.endswith("?") for line in body for cell in line):
            caption.append(f"{report.UNPAIRED_KEY}.")
        if len(kinds.by_kind(alike)) > 1:
            caption.append(f"{kinds.CAPTION}.")
        yield Table(" ".join(caption), [["ranks", "nodes", "size", *map(labels.__getitem__, rivals)], *body])


def _cell(baseline: Record, row: Record | None) -> str:
    if row is None:
        return "-"
    gain = speedup(baseline, row)
    mark = "" if is_paired([baseline, row]) else "?"
    median, low, high = (
        format(ratio, ".2f" if ratio >= 0.1 else ".2g") for ratio in (gain.median, gain.low, gain.high)
    )
    return f"{median} ({low}-{high}){mark}"


def _padded(rows: Sequence[Sequence[str]]) -> list[list[str]]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [[*map(str.rjust, row, widths)] for row in rows]


def as_comments(table: Table) -> list[str]:
    """Return the lines of a table for the screen."""
    rows = _padded([[*map(printable, row)] for row in table.rows])
    return ["#", *report.comment(table.caption), *(f"#   {'  '.join(row)}" for row in rows)]


def as_markdown(table: Table) -> list[str]:
    """Return the lines of a table in Markdown."""

    def literal(text: str) -> str:
        return re.sub(r"[\\`*_\[\]<>|&~$]", r"\\\g<0>", printable(text))

    header, *body = [[*map(literal, row)] for row in table.rows]
    rows = _padded([header, ["--:"] * len(header), *body])
    return [literal(table.caption), "", *(f"| {' | '.join(row)} |" for row in rows)]


def as_latex(table: Table) -> list[str]:
    """Return the lines of a table in LaTeX, which need no package."""

    def literal(text: str) -> str:
        return printable(text).translate(str.maketrans(LATEX))

    header, *body = [f"{' & '.join(row)} \\\\" for row in _padded([[*map(literal, row)] for row in table.rows])]
    return [
        r"\begin{table}",
        r"\centering",
        rf"\caption{{{literal(table.caption)}}}",
        rf"\begin{{tabular}}{{{'r' * len(table.rows[0])}}}",
        r"\hline",
        header,
        r"\hline",
        *body,
        r"\hline",
        r"\end{tabular}",
        r"\end{table}",
    ]


def write(
    records: Sequence[Record], baseline: str, files: Sequence[Path], machines: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Write the speed-ups to `files`, in the formats of their `SUFFIXES`, and return the lines for the screen."""
    rows = comparable(records, baseline)
    if not rows:
        for file in files:  # they may show a function that has failed since
            file.unlink(missing_ok=True)
        return [f"# note: there is no speed-up, which needs correct results of {baseline} and of another algorithm"]
    remarks = [SHARED_CORES] if any(machine.get("oversubscribed") for machine in machines) else []
    found = [Table(" ".join([table.caption, *remarks]), table.rows) for table in tables(rows, baseline)]
    writers = {".md": as_markdown, ".tex": as_latex}
    for file in files:
        if as_lines := writers.get(file.suffix):
            atomic_files.write_text(file, "\n".join("\n".join([*as_lines(table), ""]) for table in found))
    if pictures := [file for file in files if file.suffix not in writers]:
        from hpcdist.sweep import figure  # Matplotlib is slow to import
        from hpcdist.sweep.styles import styles_of
        from hpcdist.util import charts

        drawn = figure.ratios(rows, gpus_of(machines), styles_of(_names(records)), baseline)
        drawn.texts[0].set_text("\n".join([drawn.get_suptitle(), *remarks]))
        charts.save(drawn, pictures, bbox_inches="tight")
    return [line for table in found for line in as_comments(table)]
