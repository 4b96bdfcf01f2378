"""Present the analysis of a benchmark log as text, as JSON and as a figure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any

from hpcdist.sweep.record import figure_paths
from hpcdist.tools.analyze.verdict import Analysis
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

ROW = "{:>10}  {:>11}  {:>12}  {:>13}  {:>15}  {:>6}  {:>5}  {}"
HEADINGS = ("size", "time (us)", "busbw (GB/s)", "expected (us)", "expected (GB/s)", "ratio", "limit", "algorithm")
ERROR = "up to the ratio under 'limit', which allows for the latency that the smallest sizes show"


def figures(found: Analysis) -> dict[str, Any]:
    """Return the analysis of one table as a JSON-serialisable dictionary. What is unknown is None."""
    curve, machine = found.curve, found.machine
    points = []
    for point, expected, limit in zip_longest(curve.points, found.expected, found.limits):
        nbytes, seconds = curve.nbytes(point), expected.seconds if expected else None
        points.append(
            {
                "nbytes": nbytes,
                "time_s": point.seconds,
                "busbw": curve.busbw(nbytes, point.seconds),
                "expected_s": seconds,
                "expected_busbw": curve.busbw(nbytes, seconds) if seconds else None,
                "limit_s": limit,
                "algorithm": expected.name if expected else None,
            }
        )
    attributes = ("tool", "line", "collective", "variant", "ranks", "hosts", "device")
    return {name: getattr(curve, name) or None for name in attributes} | {
        "host_names": list(curve.host_names),
        "failed": curve.failed,
        "wrong": curve.wrong,
        "machine": machine.describe() if machine else None,
        "assumptions": list(machine.assumptions if machine else ()),
        "verdict": found.verdict,
        "findings": found.findings,
        "causes": found.causes,
        "causes_in_the_log": found.causes[: found.evident],
        "notes": [*curve.notes, *found.remarks],
        "expected_error": ERROR if machine else None,
        "points": points,
    }


def text(found: Analysis) -> Iterator[str]:
    """Yield the lines that describe one table: the job, measured against expected times, and the verdict."""
    curve, known = found.curve, figures(found)
    device = f", {curve.device}" if curve.device not in ("", "GPU") else ""
    yield f"{curve.tool}, line {curve.line}: {curve.title}{device}"
    if found.machine:
        yield f"Machine: {known['machine']}"
        yield from (f"Assumed: {each}" for each in known["assumptions"])
    columns = len(HEADINGS) if found.machine else 3
    for cells in (HEADINGS, *map(_cells, known["points"])) if curve.points else ():
        yield ROW.format(*cells[:columns], *[""] * len(HEADINGS)).rstrip()
    yield f"Verdict: {found.verdict.upper()}" + "".join(f": {each}" for each in found.findings[:1])
    yield from (f"  Also: {each}" for each in found.findings[1:])
    yield from (
        f"  {'Cause' if at < found.evident else 'Possible cause'}: {each}" for at, each in enumerate(found.causes)
    )
    yield from (f"  Note: {each}" for each in known["notes"])
    if found.machine:
        yield f"  Error of the expected times: {known['expected_error']}"


def _cells(point: dict[str, Any]) -> tuple[str, ...]:
    def number(name: str, scale: float = 1.0) -> str:
        return "-" if point[name] is None else digits(point[name] * scale)

    ratios = (
        f"{point[name] / point['expected_s']:.2f}" if point["expected_s"] else "-" for name in ("time_s", "limit_s")
    )
    measured = format_bytes(point["nbytes"]), number("time_s", 1e6), number("busbw")
    return *measured, number("expected_s", 1e6), number("expected_busbw"), *ratios, point["algorithm"] or ""


def draw(found: Sequence[Analysis], path: Path) -> None:
    """Plot the measured and the expected time of each table against the size, and that of the likeliest fault."""
    from hpcdist.util import charts  # matplotlib takes long to import

    if not (found := [each for each in found if each.curve.points]):
        raise ValueError("--figure needs a table with a measurement")
    grid = charts.panels(len(found), (5.2, 3.6), (2.0, 0.4))
    for axes, each in zip(grid.flat, found, strict=False):
        curve = each.curve
        sizes = [curve.nbytes(point) for point in curve.points]
        lines = {"measured": ([point.seconds for point in curve.points], charts.style(0))}
        if each.machine:
            lines["expected"] = [one.seconds for one in each.expected], charts.LIMIT
            for fault in each.faults[:1]:
                lines[fault.rate_of] = (
                    [one.seconds for one in each.machine.expect(curve, fault.topology)],
                    charts.style(1),
                )
        known = curve.busbw(1, 1.0) is not None
        for label, (times, style) in lines.items():
            pairs = zip(sizes, (max(seconds, 1e-12) for seconds in times), strict=True)
            rates = [curve.busbw(nbytes, seconds) or nbytes / seconds / 1e9 for nbytes, seconds in pairs]
            axes.plot(sizes, rates, label=label, **style)
        axes.set_yscale("log")
        axes.set_ylabel(f"{'bus bandwidth' if known else 'size / time'} [GB/s]")
        axes.set_title(f"{curve.title}: {each.verdict}", fontsize="medium", loc="left")
        charts.over_sizes(axes, sizes)
    charts.save(charts.finish(grid[0, 0].figure, "Measured and expected bandwidth"), figure_paths(path))
