"""Read the results of `hpcdist sweep` as curves: its JSON file, or its printed output in either format."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from hpcdist.device.paths import HOST
from hpcdist.sweep.collectives import COLLECTIVES, IN_PLACE, OF_NCCL, OUT_OF_PLACE
from hpcdist.sweep.headers import check_header
from hpcdist.sweep.reader import INVALID_FILE, from_json
from hpcdist.sweep.record import grouped, is_schedule
from hpcdist.sweep.report import NCCL_TYPES, PROGRAM, WIDE
from hpcdist.tools.analyze.logs.curve import NO_ROWS, NUMBER, SWEEP, Curve, Line, Point
from hpcdist.util.sizes import parse_bytes

START = f"Collective test starting: {PROGRAM}"
FASTEST = "fastest hpcdist algorithm"
_JOB = re.compile(r"(\d{1,9}) ranks on ([^(]*)")
_GPU = re.compile(r"#\s+rank \d+ on \S+: (.+) at \S+")
_SHARED_CORES = {"cores": "there are more ranks than cores"}
_NEEDS_ALL_RANKS = "use only the communicator"  # a study skips such a function, although it is correct
_COLUMNS = [name for name, _, _ in WIDE]
_BY_TITLE = {what.words: name for name, what in COLLECTIVES.items()}
_DTYPES = {printed: name for name, printed in NCCL_TYPES.items()}


def read_results(document: Any, path: Path) -> Iterator[Curve]:
    """Yield one curve per algorithm and dtype in the parsed JSON of `hpcdist sweep` or `hpcdist merge`."""
    head, records = from_json(document, path)
    check_header(head, len(records), f"{path}: {INVALID_FILE}")
    failures = failures_of(head)
    machine = head["machine"] if isinstance(head.get("machine"), dict) else {}
    devices = machine.get("devices")
    gpus = devices["names"] if isinstance(devices, dict) and isinstance(devices.get("names"), dict) else ()
    curves = []
    jobs = grouped(records, lambda r: (r.collective, r.ranks, r.nodes, r.memory, r.algorithm, r.dtype))
    for (collective, ranks, nodes, memory, algorithm, dtype), found in jobs.items():
        points = [Point(record.nbytes, record.time_us_p50 * 1e-6) for record in found]
        curve = Curve(SWEEP, 1, collective, _variant(algorithm, dtype), points, ranks=ranks, hosts=nodes)
        curve.ranks_per_host, curve.device = -(-ranks // nodes), "" if memory == HOST else "GPU"
        curve.wrong = sum(bool(record.wrong) for record in found) or int(blames(failures, algorithm))
        curve.sweep_in_place = [
            point for point, record in zip(points, found, strict=True) if record.placement == IN_PLACE
        ]
        if machine.get("oversubscribed"):
            curve.settings = _SHARED_CORES
        if isinstance(names := machine.get("hosts"), list) and len(names) == nodes:
            curve.host_names = tuple(map(str, names))
        curves.append(curve)
    _mark_nccl(curves, gpus)
    yield from curves
    if failures:
        yield Curve(SWEEP, 1, failures=failures)


def failures_of(head: dict[str, Any]) -> tuple[str, ...]:
    """Return what the header of a sweep's JSON reports: an interruption, and functions that failed or hung."""
    sweeps = [head["sweeps"][owner] for owner in dict.fromkeys(head["owners"])] if "sweeps" in head else [head]
    notes = [note for sweep in sweeps for note in sweep.get("left_out", ())]
    failures = [note for note in notes if note.startswith("skipped: ") and _NEEDS_ALL_RANKS not in note]
    failures += [warning for sweep in sweeps for warning in sweep.get("warnings", ())]
    return ("the sweep was interrupted", *failures) if head.get("interrupted") else tuple(failures)


def blames(failures: Iterable[str], algorithm: str) -> bool:
    """Return whether a check after the sweep has found an algorithm wrong or unsafe."""
    return any(failure.startswith(f"{algorithm} is ") for failure in failures)


def read_text(lines: Sequence[Line]) -> Iterator[Curve]:
    """Yield one curve per collective, algorithm and dtype in the printed output of one sweep."""
    head = " ".join(text.lstrip("# ") for _, text in lines[:40] if text.startswith("#"))
    job = Curve(SWEEP, lines[0][0], device="GPU" if " memory: " in head else "", start=lines[0][0])
    if "Collective test concluded" in lines[-1][1]:
        job.end = lines[-1][0]
    else:
        job.unfinished = "the sweep did not print its last line"
    if "ranks share" in head:
        job.settings = _SHARED_CORES
    if found := _JOB.search(head):
        job.host_names = tuple(name.strip() for name in found[2].split(","))
        job.ranks, job.hosts = int(found[1]), len(job.host_names)
        job.ranks_per_host = -(-job.ranks // job.hosts)
    curves: dict[tuple[str, str, int], Curve] = {}
    algorithm, hosts = "", job.hosts
    for number, text in lines:
        if ": busbw" in text:
            job.collective = _BY_TITLE.get(text.lstrip("# ").partition(": busbw")[0], job.collective)
        if text.startswith("# Algorithm: "):
            algorithm = text.removeprefix("# Algorithm: ").split(",")[0].strip()
            hosts = 1 if "inside a node" in text else 2 if "between two nodes" in text else job.hosts
        for variant, placement, point, wrong in _measurements(text, algorithm):
            new = replace(job, line=number, variant=variant, hosts=hosts, points=[], notes=[], sweep_in_place=[])
            curve = curves.setdefault((job.collective, variant, hosts), new)
            curve.points.append(point)
            if placement == IN_PLACE:
                curve.sweep_in_place.append(point)
            curve.wrong += wrong not in ("0", "N/A")
    _mark_nccl(curves.values(), [gpu[1] for _, text in lines if (gpu := _GPU.search(text))])
    return iter(curves.values() if curves or job.end else [replace(job, unfinished=NO_ROWS)])


def _mark_nccl(curves: Iterable[Curve], gpus: Iterable[str]) -> None:
    """Mark the curves of one sweep that NCCL ran, and make them the baselines of its other curves on GPUs."""
    device = " and ".join(dict.fromkeys(gpus)) or "GPU"
    jobs = grouped(curves, lambda c: (c.collective, c.ranks, c.hosts, c.device, c.variant.rpartition(",")[2]))
    for job in jobs.values():
        by_algorithm = {curve.variant.rpartition(",")[0]: curve for curve in job}
        baseline = next((by_algorithm[name] for name in OF_NCCL if name in by_algorithm), None)
        for algorithm, curve in by_algorithm.items():
            if algorithm in OF_NCCL:
                curve.nccl = True
                curve.device = device
            else:
                curve.baseline = baseline


def _measurements(text: str, algorithm: str) -> Iterator[tuple[str, str, Point, str]]:
    """Yield (variant, placement, point, #wrong) for the measurements on a line."""
    cells, wide = text.split(), re.split(r"\s{2,}", text.strip())
    if text.startswith("#"):
        return
    if len(cells) == 13 and cells[0].isdecimal():
        for placement, time, wrong in ((OUT_OF_PLACE, cells[5], cells[8]), (IN_PLACE, cells[9], cells[12])):
            if NUMBER.fullmatch(time):
                variant = _variant(algorithm, _DTYPES.get(cells[2], cells[2]))
                yield variant, placement, Point(int(cells[0]), float(time) * 1e-6), wrong
    elif len(wide) == len(_COLUMNS) and NUMBER.fullmatch((row := dict(zip(_COLUMNS, wide, strict=True)))["p50 (us)"]):
        number, _, unit = row["size"].partition(" ")  # printed with four digits
        size = round(float(number) * parse_bytes(f"1 {unit}"))
        point = Point(size, float(row["p50 (us)"]) * 1e-6)
        yield _variant(row["algorithm"], row["dtype"]), row["placement"], point, row["#wrong"]


def _variant(algorithm: str, dtype: str) -> str:
    return f"{algorithm}, {dtype}"


def by_placement(curve: Curve) -> Curve:
    """Return a sweep's curve with its times in place apart from the others, as in a table of nccl-tests."""
    sizes = grouped((point for point in curve.sweep_in_place if point.usable), lambda point: point.size)
    in_place = {size: [point.seconds for point in points] for size, points in sizes.items()}
    points = []
    for size, seconds in curve.points:
        others = Counter(curve.cycles.get(size)) - Counter(in_place.get(size))
        points.append(Point(size, median(others.elements()) if others else seconds))
    return replace(curve, points=points, in_place={size: median(times) for size, times in in_place.items()})


def _on_best_path(curve: Curve) -> Curve:
    """Return a GPU sweep's curve with the shortest time of each size, because the median would mix its data paths.

    The times are in place if the size has such, as in the sweep's own summary.
    """
    if curve.tool != SWEEP or not curve.device:
        return curve
    points = []
    for size, seconds in curve.points:
        in_place = [point.seconds for point in curve.sweep_in_place if point.size == size and point.usable]
        points.append(Point(size, min(in_place or curve.cycles.get(size, [seconds]))))
    return replace(curve, points=points, baseline=_on_best_path(curve.baseline) if curve.baseline else None)


def summarized(curves: Iterable[Curve]) -> list[Curve]:
    """Return `curves` with hpcdist's algorithms of each sweep merged into one curve: the fastest at each size."""

    def key(curve: Curve) -> object:
        if curve.tool != SWEEP or not curve.points or not is_schedule(curve.variant.partition(",")[0]):
            return id(curve)
        return (
            curve.collective,
            curve.ranks,
            curve.hosts,
            curve.device,
            curve.host_names,
            curve.failures,
            curve.unfinished,
        )

    found = []
    for group in grouped(map(_on_best_path, curves), key).values():
        if isinstance(key(group[0]), int):
            found.append(group[0])
            continue
        sizes = grouped((point for curve in group for point in curve.points), lambda point: point.size)
        points = sorted(min(each) for each in sizes.values())
        found.append(replace(group[0], variant=FASTEST, points=points, wrong=sum(curve.wrong for curve in group)))
    return found
