"""Parse and format byte sizes such as "64MiB", "4K" and "8". Suffixes are powers of 1024, as in nccl-tests."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

UNITS = ("B", "KiB", "MiB", "GiB", "TiB")

_WRITTEN = re.compile(r"\s*(\d+(?:\.\d+)?|\.\d+)\s*([KMGT]?)(i?B)?\s*", re.IGNORECASE)
_POWER = {"": 0, "K": 1, "M": 2, "G": 3, "T": 4}


def parse_bytes(text: str) -> int:
    """Parse a size such as "8", "64 B", "4K" or "1.5MiB" into a number of bytes.

    K, M, G and T alone mean 1024, 1024**2, and so on. "kB" and "MB" are rejected as ambiguous: the decimal and
    binary readings differ by five percent at a megabyte.

    Raises:
        ValueError: If `text` is not a valid size or not a whole number of bytes.
    """
    match = _WRITTEN.fullmatch(text)
    if not match:
        raise ValueError(f"{text!r} is not a valid size in bytes; write for example 8, 4K, 64KiB or 1.5MiB")
    number, prefix, unit = match[1], match[2].upper(), (match[3] or "").upper()
    if prefix and unit == "B":
        raise ValueError(
            f"{text!r} may mean powers of 1000 or of 1024; write {number}{prefix}iB for powers of 1024, or the number "
            "of bytes"
        )
    if unit == "IB" and not prefix:
        raise ValueError(f"{text!r} is not a valid size in bytes; write {number} or {number}B")
    nbytes = float(number) * 1024 ** _POWER[prefix]
    if nbytes >= 2**63:
        raise ValueError(f"{text!r:.40} is too large; a size must be below 2**63 bytes")
    if not nbytes.is_integer():
        raise ValueError(f"{text!r} is not a whole number of bytes ({nbytes:g})")
    return int(nbytes) if "." in number else int(number) * 1024 ** _POWER[prefix]


def format_bytes(nbytes: float) -> str:
    """Format a byte count with up to four digits: 8 -> "8 B", 1536 -> "1.5 KiB", 4194304 -> "4 MiB"."""
    value, unit = float(nbytes), 0
    while value >= 1024 and unit < len(UNITS) - 1:
        value, unit = value / 1024, unit + 1
    return f"{value:.4g} {UNITS[unit]}"


def __getattr__(name: str) -> Any:
    """Create `BYTES`, the click parameter type for all size options, on first use: only commands need click."""
    if name != "BYTES":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from hpcdist.util.parameters import Parsed

    return globals().setdefault(name, Parsed("bytes", parse_bytes))


def plural(count: int, noun: str) -> str:
    """Format a count with the singular or plural noun: "1 rank", "3 ranks"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def abridged(names: Sequence[object], most: int = 6) -> str:
    """Join the first `most` of `names` with commas, and count the others: "n1, n2 and 30 more"."""
    shown = ", ".join(map(str, names[:most]))
    return f"{shown} and {len(names) - most} more" if len(names) > most else shown
