"""Parse the dates and times in a table's cells into seconds since 1970, in UTC.

Dates may be ISO 8601, `2024/03/25`, `25.03.2024`, `25/03/2024`, `3/25/24`, `25-Mar-2024` or `Mar 25, 2024`, with or
without a time.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

EARLIEST = datetime(1000, 1, 1, tzinfo=UTC).timestamp()  # strptime would take 01/02/03 for a day in the year 1
# Spreadsheets read the years 30 to 68 as 1930 to 1968, and strptime as 2030 to 2068.
PIVOT = datetime(2030, 1, 1, tzinfo=UTC).timestamp()
CENTURY = 36_525 * 86_400  # seconds
TRIED = 20  # cells that show whether a column holds dates

_SHAPE = re.compile(r"\d+[-/:]\d.*|\d\d?\.\d\d?\.\d{4}.*|\d\d\.\d\d\.\d\d\b.*|(\d\d?[ -])?[A-Za-z]{3,9}[ -]\d\d?.*")
_CLOCKS = ("%H:%M:%S", "%H:%M", "%I:%M:%S %p", "%I:%M %p")
_TIMES = ("", *(f" {clock}" for clock in _CLOCKS), " %H:%M:%S UTC")
_CERTAIN = ("%Y/%m/%d", "%Y-%m-%d", "%d.%m.%Y", "%d.%m.%y", "%d %b %Y", "%d-%b-%Y", "%d-%b-%y", "%b %d %Y", "%b %d, %Y")
_UNAMBIGUOUS = (*(day + time for day in _CERTAIN for time in _TIMES), *_CLOCKS, "%Y-%m", "%Y/%m", "%m/%Y", "%b %Y")
# By whether the day comes first.
_AMBIGUOUS = {
    day_first: tuple(mark.join((*order, year)) + time for mark in "/-" for year in ("%Y", "%y") for time in _TIMES)
    for day_first, order in ((True, ("%d", "%m")), (False, ("%m", "%d")))
}


class Dates:
    """A parser of one column's dates, which notices whether they show the order of day and month.

    Attributes:
        day_first: Whether 01/02/2024 is read as a day in February.
        example: A cell that would be another date in the other order, or "".
        is_proven: Whether a cell was valid only in this order.
        short_year: A cell whose year of two digits could be in either century, or "".
    """

    def __init__(self, day_first: bool, as_spreadsheets: bool = True) -> None:
        self.day_first, self.example, self.is_proven = day_first, "", False
        self.short_year = ""
        self._as_spreadsheets = as_spreadsheets
        self._short_date = ""
        self._centuries: list[tuple[float, float]] = []  # extremes of dates with short years: as read, and after 1968
        self._extremes: list[tuple[float, float]] = []  # of dates such as 24/03/01: with the year last, and first

    @property
    def year_first(self) -> str:
        """A cell such as 24/03/01, if all such dates are valid and closer together with the year first; else ""."""
        as_read, with_year_first = np.ptp(self._extremes or [(0, 0)], 0)
        return self._short_date if with_year_first < as_read else ""

    @property
    def may_be_later(self) -> bool:
        """Whether the dates are closer together if the years 30 to 68 are after 2000, as in a series up to 2035."""
        as_read, later = np.ptp(self._centuries or [(0, 0)], 0)
        return bool(later < as_read - CENTURY / 2)

    def parse(self, cells: pa.Array) -> NDArray[np.float64]:
        """Return the seconds of each text cell. Null cells give NaN, and so does the first cell that is no date."""
        for zone in (None, "UTC"):  # ISO 8601, without and with a zone
            with suppress(pa.ArrowInvalid):
                cells[:TRIED].cast(pa.timestamp("us", zone))  # failing on all cells is slow
                return _as_floats(cells.cast(pa.timestamp("us", zone))) / 1e6
        coded = cells.dictionary_encode()
        texts = coded.dictionary
        seconds, pending = np.full(len(texts) + 1, np.nan), np.arange(len(texts))
        while pending.size:
            rest = texts.take(pending)
            form = _form_of(rest[0].as_py(), self.day_first)
            seconds[pending] = _strptime(rest, form) if form else [_iso(text) for text in rest.to_pylist()]
            if np.isnan(seconds[pending[0]]):
                break
            if form in _AMBIGUOUS[self.day_first] and not self.is_proven:
                self._compare_orders(rest, seconds[pending], form)
            if "%y" in form and form in _AMBIGUOUS[self.day_first]:
                self._compare_with_year_first(rest, seconds[pending], form)
            if "%y" in form and self._as_spreadsheets:
                seconds[pending] = self._before_pivot(rest, seconds[pending])
            pending = pending[np.isnan(seconds[pending])]
        return seconds[coded.indices.fill_null(len(texts)).to_numpy()]

    def _before_pivot(self, texts: pa.Array, seconds: NDArray) -> NDArray[np.float64]:
        is_late = seconds >= PIVOT
        moved = seconds - CENTURY * is_late
        self._centuries += [(extreme(moved), extreme(seconds)) for extreme in (np.nanmin, np.nanmax)]
        if is_late.any():
            self.short_year = self.short_year or texts[int(is_late.argmax())].as_py()
        return moved

    def _compare_with_year_first(self, texts: pa.Array, seconds: NDArray, form: str) -> None:
        other = _strptime(texts, form[2].join(("%y", "%m", "%d")) + form[len("%d/%m/%y") :])
        is_read = ~np.isnan(seconds)
        self._extremes += [(extreme(seconds[is_read]), extreme(other[is_read])) for extreme in (np.min, np.max)]
        self._short_date = self._short_date or texts[0].as_py()

    def _compare_orders(self, texts: pa.Array, seconds: NDArray, form: str) -> None:
        swapped = _strptime(texts, _AMBIGUOUS[not self.day_first][_AMBIGUOUS[self.day_first].index(form)])
        differing = np.flatnonzero(~np.isnan(seconds) & (swapped != seconds))
        if differing.size:
            self.example = self.example or texts[differing[0]].as_py()
            self.is_proven = bool(np.isnan(swapped[differing]).any())


def is_date(cell: str, day_first: bool) -> bool:
    """Return whether a table cell holds a date, a time of day, or both."""
    return bool(_SHAPE.fullmatch(cell)) and (not np.isnan(_iso(cell)) or bool(_form_of(cell, day_first)))


def are_dates(cells: Sequence[str]) -> bool:
    """Return whether most of a column's cells, none of which is missing, are dates."""
    tried = cells[:: 1 + len(cells) // TRIED]
    return 2 * sum(is_date(cell, True) or is_date(cell, False) for cell in tried) > len(tried)


@lru_cache(256)
def _form_of(text: str, day_first: bool) -> str:
    cell = pa.array([text])
    return next(
        (form for form in (*_AMBIGUOUS[day_first], *_UNAMBIGUOUS) if not np.isnan(_strptime(cell, form)[0])), ""
    )


def _strptime(cells: pa.Array, form: str) -> NDArray[np.float64]:
    seconds = _as_floats(pc.strptime(cells, form, "s", error_is_null=True))
    if form in _CLOCKS:
        return seconds % 86_400
    return np.where(seconds >= EARLIEST, seconds, np.nan)


def _iso(text: str) -> float:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return np.nan
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def _as_floats(timestamps: pa.Array) -> NDArray[np.float64]:
    return timestamps.cast(pa.int64()).to_numpy(zero_copy_only=False).astype(np.float64)
