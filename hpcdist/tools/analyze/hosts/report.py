"""The text, heat map and JSON of a comparison of hosts."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

from hpcdist.sweep.deviation import SLOWER
from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.hosts.diagnosis import HOST, LINK, SLOW, UPLINK, Diagnosis, Fault
from hpcdist.tools.analyze.hosts.results import FAILED, HUNG, WRONG, Baseline, Result
from hpcdist.util.hostlist import compress
from hpcdist.util.sizes import abridged, plural
from hpcdist.util.text_files import printable

MOST = 6  # entries of one list on the screen; the JSON has all of them
WIDTH = 120
SYMPTOMS = {SLOW: "is slow", HUNG: "hangs", FAILED: "fails", WRONG: "gives wrong values"}
SHADES = (0.9, "."), (SLOWER, "-"), (0.5, "+"), (0.0, "#")  # (lowest share, cell of the heat map)
MARKS = {WRONG: "W", HUNG: "H", FAILED: "F"}


@dataclass(frozen=True)
class Comparison:
    """The results of tests on different hosts, the healthy times that they refer to, and their diagnosis."""

    results: Sequence[Result]
    baselines: Sequence[Baseline]
    diagnosis: Diagnosis
    notes: Sequence[str] = ()
    skipped: Sequence[str] = ()
    doubts: Sequence[str] = ()  # bad times and runs in saved logs that show no fault

    @property
    def exit_code(self) -> int:
        """1 if there is a fault, 2 if something is undecided or was skipped, and otherwise 0."""
        diagnosis = self.diagnosis
        is_open = diagnosis.undecided or diagnosis.unconfirmed or self.skipped or self.doubts
        return 1 if diagnosis.faults else 2 if is_open else 0

    def text(self, heat_map: bool = False) -> str:
        """Return the report. Its last line is the option for sbatch."""
        lines = [*self._summary(), "", *([*self._heat_map(), ""] if heat_map else []), *self._findings()]
        return "\n".join(map(printable, [*lines, "", *self._advice()]))

    def figures(self) -> dict[str, Any]:
        """Return everything as a JSON document."""
        diagnosis = self.diagnosis
        return {
            "hosts": list(diagnosis.hosts),
            "rounds": max((result.round for result in self.results), default=0),
            "faults": [*map(_figures, diagnosis.faults)],
            "unconfirmed": [*map(_figures, diagnosis.unconfirmed)],
            "undecided": diagnosis.undecided,
            "exclude": compress(diagnosis.exclude),
            "baselines": [*map(asdict, self.baselines)],
            "tests": [*map(asdict, self.results)],
            "notes": list(self.notes),
            "skipped": list(self.skipped),
            "doubts": list(self.doubts),
        }

    def _summary(self) -> Iterator[str]:
        yield f"Compared {len(self.diagnosis.hosts)} hosts in {plural(len(self.results), 'test')}."
        yield from _first([f"  {each.title}: healthy runs {_speed(each)}" for each in self.baselines], "benchmarks")
        yield from (f"  note: {note}" for note in self.notes)
        yield from _first([f"  skipped {why}" for why in self.skipped], "skipped")

    def _findings(self) -> Iterator[str]:
        diagnosis = self.diagnosis
        parts = grouped(diagnosis.faults, lambda fault: fault.part)
        for part in (HOST, UPLINK, LINK):
            for lines in (entries := [_describe(fault) for fault in parts.get(part, [])])[:MOST]:
                yield from lines
            if len(entries) > MOST:
                yield f"... and {len(entries) - MOST} more {part}s; see --json"
        yield from _first([f"UNDECIDED: {_name(each)} was bad in one round" for each in diagnosis.unconfirmed], "parts")
        if diagnosis.undecided:
            yield f"UNDECIDED: {compress(diagnosis.undecided)}: no good test, and too few with healthy hosts"
        yield from _first([f"UNDECIDED: {doubt}" for doubt in self.doubts], "tests")
        if diagnosis.cleared and not (diagnosis.faults or diagnosis.undecided or diagnosis.unconfirmed or self.doubts):
            yield f"No host, link or rack is below {SLOWER:.0%} of the others. A fault that all share would not show."
        explained = {test for fault in (*diagnosis.faults, *diagnosis.unconfirmed) for test in fault.tests}
        others = [test for test in self.results if test.is_bad and test not in explained]
        if others := [test for test in others if diagnosis.cleared.issuperset(test.hosts)]:
            yield f"Bad, but good when repeated: {_tests(others)}"

    def _advice(self) -> Iterator[str]:
        exclude = self.diagnosis.exclude
        if len(exclude) > len(self.diagnosis.faulty):
            yield "To avoid an uplink or a link, this leaves out its smaller side, whose hosts are healthy:"
        yield f"sbatch --exclude={compress(exclude)}" if exclude else "No hosts for sbatch --exclude."

    def _heat_map(self) -> Iterator[str]:
        """Yield one row per host, ordered by group. A test of one host is on the diagonal."""
        diagnosis = self.diagnosis
        hosts = [*dict.fromkeys([*(host for group in diagnosis.groups for host in group), *diagnosis.hosts])]
        cells: dict[tuple[str, str], list[Result]] = {}
        for result in self.results:
            for key in ((a, b) for a in result.hosts for b in result.hosts if a != b or len(result.hosts) == 1):
                cells.setdefault(key, []).append(result)
        width, gap = max(map(len, hosts), default=0), " " * (2 * len(hosts) < WIDTH - 20)
        for digit in range(-len(str(len(hosts))), 0):
            yield " " * (width + 6) + gap.join(f"{number:5}"[digit] for number in range(1, len(hosts) + 1))
        for number, a in enumerate(hosts, 1):
            yield f"{a:<{width}} {number:4} {gap.join(_cell(cells.get((a, b), [])) for b in hosts)}".rstrip()
        shades = "  ".join(f"{cell} from {share:.0%}" for share, cell in SHADES)
        yield f"Share of the healthy rate: {shades}  " + "  ".join(f"{mark} {name}" for name, mark in MARKS.items())


def _cell(results: Sequence[Result]) -> str:
    if mark := next((mark for name, mark in MARKS.items() if any(each.problem == name for each in results)), ""):
        return mark
    shares = [result.share for result in results if result.share is not None]
    return next(cell for lowest, cell in SHADES if median(shares) >= lowest) if shares else " "


def _name(fault: Fault) -> str:
    sides = [compress(side) for side in fault.sides]
    if fault.part == HOST:
        return sides[0]
    if len(sides) == 1:
        return f"the uplink of {sides[0]}"
    return f"the {fault.part} between {' and '.join(sides) if len(sides) == 2 else compress(fault.hosts)}"


def _describe(fault: Fault) -> list[str]:
    symptom = fault.symptom
    tests = [test for test in fault.tests if (test.problem or SLOW) == symptom]
    rate = f": {fault.share:.0%} of the healthy rate" if symptom == SLOW else ""
    lines = [f"{fault.part.upper()}: {_name(fault)} {SYMPTOMS[symptom]}{rate} in {plural(len(tests), 'test')}"]
    if fault.part == UPLINK and len(fault.sides) == 2:
        lines += [f"  group of {plural(len(side), 'host')}: {_names(side)}" for side in fault.sides]
    for problem, same in grouped((test for test in fault.tests if test.problem), lambda test: test.problem).items():
        lines.append(f"  {problem}: {_tests(same)}" + f"; see {same[0].source}" * bool(same[0].source))
    return lines


def _names(hosts: Sequence[str]) -> str:
    return textwrap.shorten(" ".join(hosts), WIDTH - 24, placeholder=" ...", break_on_hyphens=False)


def _tests(tests: Sequence[Result]) -> str:
    names = [*dict.fromkeys("+".join(test.hosts) if len(test.hosts) < 3 else compress(test.hosts) for test in tests)]
    return abridged(names, MOST)


def _first(lines: list[str], what: str) -> list[str]:
    return lines[:MOST] + [f"  ... and {len(lines) - MOST} more {what}; see --json"] * (len(lines) > MOST)


def _speed(baseline: Baseline) -> str:
    return f"reach {baseline.busbw:.3g} GB/s busbw" if baseline.busbw else f"take {baseline.seconds:.3g} s"


def _figures(fault: Fault) -> dict[str, Any]:
    counts = {"share": fault.share, "tests": len(fault.tests)}
    return {"part": fault.part, "sides": [*map(list, fault.sides)], "symptom": fault.symptom, **counts}
