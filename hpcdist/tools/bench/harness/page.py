"""Markdown rendering of benchmark reports.

A report has a header that says how and where it was measured, result tables, and a footer that lists failures.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby
from typing import Any

from hpcdist.tools.bench.harness.saved import Report, ReportPart
from hpcdist.util.sampling import Spread, digits


def page(
    title: str,
    report: Report,
    body: Iterable[str],
    right: str,
    notes: Callable[[str], str] = lambda part: "",
) -> str:
    """Render a complete report as Markdown.

    Args:
        title: Top-level heading.
        report: Report whose parts are described in the header and the footer.
        body: Markdown lines between the header and the footer.
        right: Closing sentence, printed if the report has results and none is incorrect.
        notes: Maps a part name to extra text for that part's line in the header.
    """
    return "\n".join([*_head(title, report, notes), *body, *foot(report, right)]) + "\n"


def by_part(
    title: str, explanation: str, section: Callable[[str, Any], Iterable[str]], right: str = ""
) -> Callable[[Report, Mapping[str, str]], str]:
    """Return a function that renders a report as Markdown, with one section per part (a named set of results).

    Parts without results get no section.

    Args:
        title: Top-level heading.
        explanation: Text that precedes the sections.
        section: Maps a part's name and the part to the Markdown lines of its section.
        right: Closing sentence, printed if the report has results and none is incorrect.
    """

    def text(report: Report, figures: Mapping[str, str]) -> str:
        sections = (section(name, part) for name, part in report.parts.items() if part.rows)
        return page(title, report, [explanation, *chain.from_iterable(sections)], right)

    return text


def _head(title: str, report: Report, notes: Callable[[str], str]) -> Iterator[str]:
    yield from [f"# {title}", ""]
    for command, parts in groupby(report.parts.items(), key=lambda item: shlex.join(item[1].command)):
        yield from [f"    {command}", "", *(f"- {name}: {_provenance(part)}{notes(name)}." for name, part in parts), ""]


def _provenance(part: ReportPart) -> str:
    took = f"{part.seconds / 60:.0f} min" if part.seconds else ""
    return ", ".join(
        filter(None, [part.start_time, part.code_version, took, *_machine(part.machine), *part.software()])
    )


def _machine(machine: Mapping[str, Any]) -> Iterator[str]:
    """Yield short descriptions of the machine's GPUs, CPU, file system and CUDA MPS status, where recorded."""
    devices = machine.get("devices", {})
    yield from (f"{number} x {name}" for name, number in devices.get("names", {}).items())
    yield from (f"{name} {number}" for name, number in devices.get("versions", {}).items())
    if "cpu" in machine:
        yield f"{machine['cores_per_host']} cores of {machine['cpu']}"
    if "file_system" in machine:
        yield machine["file_system"]
    if "mps" in machine:
        yield f"CUDA's Multi-Process Service {machine['mps']}"


def foot(report: Report, right: str) -> Iterator[str]:
    """Yield the Markdown footer of a report, which lists skipped or failed measurements and incorrect results.

    If the report has results and all are correct, the footer ends with the sentence `right`.
    """
    if report.missing:
        yield from ["## Missing", "", *(f"- {what}" for what in report.missing), ""]
    if report.wrong:
        yield from ["## WRONG", "", *(f"- {what}" for what in report.wrong), ""]
    elif report.rows:
        yield right


def rows(head: Sequence[str], lines: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a Markdown table with the column titles `head`, followed by a blank line."""
    yield f"| {' | '.join(head)} |"
    yield "|---" * len(head) + "|"
    yield from (f"| {' | '.join(line)} |" for line in lines)
    yield ""


def picture(title: str, file: str | None) -> list[str]:
    """Return the Markdown lines that embed an image, or no lines if `file` is None."""
    return [f"![{title}]({file})", ""] if file else []


def ratio(factor: Spread) -> str:
    """Format a ratio with its range, such as "0.93 (0.80 to 0.98)"."""
    return f"{factor.median:.2f} ({factor.low:.2f} to {factor.high:.2f})"


def percent(share: Spread, decimals: int = 0) -> str:
    """Format a fraction as a percentage with its range, such as "93 % (80 to 98)"."""
    median, low, high = (f"{100 * value:.{decimals}f}" for value in (share.median, share.low, share.high))
    return f"{median} % ({low} to {high})"


def milliseconds(seconds: Spread) -> str:
    """Format a time given in seconds as "median (low-high)" in milliseconds."""
    return f"{digits(1e3 * seconds.median)} ({digits(1e3 * seconds.low)}-{digits(1e3 * seconds.high)})"
