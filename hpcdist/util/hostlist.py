"""Expand and write Slurm host lists, such as `rack[1-2]n[01-18],login`, and find the hosts of the current Slurm job."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterable
from itertools import product
from reprlib import repr as shortened

from hpcdist.util.launcher_variables import JOB_VARIABLES

MAX_HOSTS = 1 << 21
MAX_NAME = 255  # characters, as in DNS

_PATTERN = re.compile(r"(?:[^\s,\[]|\[[^\]]*\]?)++")
_BRACKETS = re.compile(r"\[([^\[\]]*)\]")
_RANGE = re.compile(r"\s*([0-9]{1,18})(?:-([0-9]{1,18}))?\s*")
# Any other character could add a line or a field to a host file or rankfile.
_NAME = re.compile(r"\w[\w.-]*")


def expand(names: str, listed: int = 0) -> list[str]:
    """Expand a Slurm host list: "n[1-3,7],login" gives n1, n2, n3, n7, login.

    Commas or whitespace separate the names. A name can have several pairs of brackets, of which the last varies
    fastest. Numbers are padded with zeros to the width of the start of their range.

    Args:
        names: The host list.
        listed: The number of hosts that the caller already has. They count toward `MAX_HOSTS`.

    Raises:
        ValueError: If the list is malformed, has a name that is not a host name, or has more than `MAX_HOSTS` hosts.
    """
    hosts: list[str] = []
    for pattern in _PATTERN.finditer(names):
        hosts += _expand_pattern(pattern[0], listed + len(hosts))
    return hosts


def is_name(text: str) -> bool:
    """Return whether `text` is a valid host name."""
    return len(text) <= MAX_NAME and bool(_NAME.fullmatch(text))


def _expand_pattern(pattern: str, listed: int) -> list[str]:
    pieces = _BRACKETS.split(pattern)
    texts, brackets = pieces[::2], [_ranges(piece, pattern) for piece in pieces[1::2]]
    first = "0".join(texts)
    if not is_name(first):
        raise ValueError(
            f"{shortened(pattern)} is not a host name; use up to {MAX_NAME} letters, digits, '.', '_' and '-', with "
            "ranges as in n[01-04,07]"
        )
    if listed + math.prod(sum(len(numbers) for numbers, _ in ranges) for ranges in brackets) > MAX_HOSTS:
        raise ValueError(f"{shortened(pattern)} exceeds the limit of {MAX_HOSTS:,} hosts in total; list fewer hosts")
    endings = (
        [f"{number:0{width}}{text}" for numbers, width in ranges for number in numbers]
        for ranges, text in zip(brackets, texts[1:], strict=True)
    )
    return [*map("".join, product(texts[:1], *endings))]


def _ranges(text: str, pattern: str) -> list[tuple[range, int]]:
    """Parse the bracketed part of a Slurm host list, such as "01-04,07", into (numbers, zero-padded width) pairs."""
    ranges = []
    for item in text.split(","):
        match = _RANGE.fullmatch(item)
        if not match or int(match[1]) > int(match[2] or match[1]):
            raise ValueError(
                f"{shortened(pattern)} has the invalid range {shortened(item)}; write ascending numbers, as in "
                "n[01-04,07]"
            )
        ranges.append((range(int(match[1]), int(match[2] or match[1]) + 1), len(match[1])))
    return ranges


def natural(host: str) -> list[str | int]:
    """Return a sort key that puts n2 before n10."""
    return [int(part) if at % 2 else part for at, part in enumerate(re.split(r"([0-9]{1,18})", host))]


def compress(hosts: Iterable[str]) -> str:
    """Return `hosts` as a sorted Slurm host list: n1, n2, n3, n7, login give "login,n[1-3,7]"."""
    spans: dict[tuple[str, bool], list[list[str]]] = {}
    for host in sorted(set(hosts), key=natural):
        prefix = host.rstrip("0123456789")
        if not prefix or not 0 < len(digits := host[len(prefix) :]) <= 18:
            spans[host, False] = []
            continue
        known = spans.setdefault((prefix, True), [])
        if known and digits == f"{int(known[-1][-1]) + 1:0{len(known[-1][0])}}":
            known[-1][1:] = [digits]
        else:
            known.append([digits])
    texts = ((prefix, ",".join(map("-".join, known))) for (prefix, _), known in spans.items())
    return ",".join(prefix + text if not text or text.isdecimal() else f"{prefix}[{text}]" for prefix, text in texts)


def job_hosts() -> tuple[str, list[str]] | None:
    """Return the current Slurm job's hosts as (environment variable they came from, host names); None outside a job.

    Raises:
        ValueError: If the variable is not a valid host list.
    """
    for variable in JOB_VARIABLES:
        if names := os.environ.get(variable, "").strip():
            try:
                return variable, [*dict.fromkeys(expand(names))]
            except ValueError as error:
                raise ValueError(f"{variable}: {error}") from None
    return None
