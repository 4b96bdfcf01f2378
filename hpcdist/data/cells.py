"""Interpret the cells of a table: numbers as spreadsheets write them, booleans, and markers of missing values."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

MISSING = frozenset(("", "na", "n/a", "#n/a", "<na>", "nan", "null", "?", "\\n"))
BOOLEANS = {"true": 1.0, "false": 0.0}

_SPACES = " '\u2019"  # group digits in France and Switzerland
# For each decimal mark: a number whose digits are grouped in threes by the other mark or by spaces.
_GROUPED = {
    mark: re.compile(rf"[-+]?[1-9]\d{{0,2}}([{other}{_SPACES}]\d{{3}})+(\{mark}\d*)?")
    for mark, other in ((".", ","), (",", "."))
}


@dataclass(frozen=True)
class NumberFormat:
    """How a table writes its numbers.

    Attributes:
        decimal: The decimal mark, "." or ",".
        certain: Whether the user or the file has established the mark. Only then is the other mark read as a thousands
            separator, because 1,234 could mean either.
    """

    decimal: str = "."
    certain: bool = False

    def parse(self, cell: str) -> float | None:
        """Return the value of a number or a boolean, or None if the cell is neither."""
        text, other = (
            unicodedata.normalize("NFKC", cell).strip().replace("\u2212", "-"),
            "," if self.decimal == "." else ".",
        )
        if _GROUPED[self.decimal].fullmatch(text) and (self.certain or other not in text):
            text = re.sub(f"[{other}{_SPACES}]", "", text)
        if other in text:
            return None
        try:
            return float(text.replace(",", "."))
        except ValueError:
            return BOOLEANS.get(text.lower())

    def parse_all(self, cells: Sequence[str]) -> NDArray[np.float64]:
        """Return the values of many cells, with NaN for those that are not numbers."""
        plain = self.decimal == "." or "." not in "".join(cells)
        try:
            if plain:
                return np.array(
                    cells if self.decimal == "." else [each.replace(",", ".") for each in cells], np.float64
                )
        except ValueError:
            pass
        values = {cell: self.parse(cell) for cell in set(cells)}
        return np.array([values[cell] for cell in cells], np.float64)


POINT, COMMA = NumberFormat(".", certain=True), NumberFormat(",", certain=True)


def is_missing(cell: str) -> bool:
    """Return whether a cell is empty or marks a missing value, such as NA."""
    return cell.strip().lower() in MISSING


def is_number(cell: str) -> bool:
    """Return whether a cell is a number or a boolean under either decimal mark."""
    return not is_missing(cell) and (POINT.parse(cell) is not None or COMMA.parse(cell) is not None)


def has_fraction(cell: str) -> bool:
    """Return whether a cell is a number with a fractional part under either decimal mark."""
    return any((each.parse(cell) or 0) % 1 > 0 for each in (POINT, COMMA))


def detect_format(cells: Iterable[str]) -> NumberFormat:
    """Return the format that the cells establish, by majority. Without evidence, the mark is an uncertain point."""
    votes = {POINT: 0, COMMA: 0}
    for cell in cells:
        if "." in cell or "," in cell:
            readable = [each for each in votes if each.parse(cell) is not None]
            if len(readable) == 1:
                votes[readable[0]] += 1
    return max(votes, key=votes.__getitem__) if any(votes.values()) else NumberFormat()
