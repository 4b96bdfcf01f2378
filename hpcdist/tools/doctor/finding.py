"""The `Finding` type that checks return, and helpers for formatting the text report."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

OK, WARN, FAIL, SKIP = "ok", "warn", "fail", "skip"
LEVELS = (OK, WARN, FAIL, SKIP)

WIDTH = 112  # maximum line width in characters
INDENT = 6 + 17  # width of the level and name columns


@dataclass(frozen=True)
class Finding:
    """The result of one `hpcdist doctor` check, printed as one entry of its report.

    Attributes:
        level: `OK`, `WARN`, `FAIL`, or `SKIP` if the check could not run.
        name: Short name of the item that was checked.
        found: The observation, with the relevant numbers, ranks or hosts.
        why: Explanation of the impact. Empty if there is no problem.
        todo: Suggested fix. Empty if there is no problem.
    """

    level: str
    name: str
    found: str
    why: str = ""
    todo: str = ""

    def __post_init__(self) -> None:
        if self.level not in LEVELS:
            raise ValueError(f"level must be one of {', '.join(LEVELS)}, got {self.level!r}")

    def __str__(self) -> str:
        """Format this check result for the text report. A problem adds lines for its impact ("why") and fix ("do")."""
        first = _wrapped(self.found, f"{self.level:<6}{self.name:<{INDENT - 7}} ")
        more = [
            _wrapped(text, f"{'':{INDENT}}{head:<5}") for head, text in (("why", self.why), ("do", self.todo)) if text
        ]
        return "\n".join([*first, *(line for lines in more for line in lines)])


def _wrapped(text: str, head: str) -> list[str]:
    """Wrap `text` after the prefix `head` with a hanging indent, without breaking paths or options."""
    space = " " * len(head)
    return textwrap.wrap(
        text, WIDTH, initial_indent=head, subsequent_indent=space, break_long_words=False, break_on_hyphens=False
    )


def summary(findings: Sequence[Finding]) -> str:
    """Return the last line of the doctor's report, which counts the ok, warning, failed and skipped results."""
    count = Counter(finding.level for finding in findings)
    labels = {OK: "ok", WARN: "with warnings", FAIL: "failed", SKIP: "skipped"}
    return f"{len(findings)} findings: " + ", ".join(f"{count[level]} {word}" for level, word in labels.items())


def listing(names: Iterable[object], most: int = 6) -> str:
    """Join distinct names with commas, abbreviating a long list after `most` names: "n1, n2 and 30 more"."""
    all_names = [str(name) for name in dict.fromkeys(names)]
    if len(all_names) <= most + 1:
        return ", ".join(all_names)
    return f"{', '.join(all_names[:most])} and {len(all_names) - most} more"
