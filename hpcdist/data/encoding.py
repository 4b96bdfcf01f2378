"""The stored decisions of a table's import: how each column becomes features. docs/formats.md specifies their JSON."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from typing import Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from hpcdist.data.conventions import ENCODING_FORMAT_KEY, FORMAT, check_format
from hpcdist.data.labels import Task
from hpcdist.data.sample_source import DataError
from hpcdist.util import typed_json

Kind = Literal["number", "date", "category"]
Unit = Literal["", "s", "ms", "us", "ns"]
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
DAY = 86_400
PERIODS = {DAY: "day", 7 * DAY: "week", 31_556_952: "year"}  # in seconds; the year is the Gregorian average
BEFORE_2000 = "is read as before 2000"  # in the stored warning about a year of two digits
OTHER = -1  # the code of a text that is not among a column's categories


def are_other_units(first: str, second: str) -> bool:
    """Return whether numbers with these signs cannot be compared. 5 may stand for $5, but 5% is also written 0.05."""
    return first != second and (bool(first and second) or "%" in (first, second))


def unit_factor(given: Unit, wanted: Unit) -> float:
    """Return the factor that converts a duration to the `wanted` unit, or 1 if either unit is unknown."""
    return PER_SECOND[wanted] / PER_SECOND[given] if given and wanted else 1.0


class Column(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """How one column of a table becomes features.

    Attributes:
        name: The column's name, or "" if it has none.
        position: The column's number in the table, from 0.
        kind: A number, or a date as seconds since 1970, gives the feature `value - offset`. A category gives one
            feature for each of `categories`, which is 1 for that text and otherwise 0.
        fill: The value that replaces a missing number or date.
        offset: Subtracted in float64, so that float32 keeps the differences between large values.
        periods: For each period in seconds, a date adds the sine and the cosine of its phase.
        categories: The texts that have a feature.
        flag: Whether a last feature is 1 where the cell is missing.
        day_first: Whether the date 01/02/2024 is in February.
        unit: The unit in which a Parquet duration is counted.
    """

    name: str
    position: int
    kind: Kind
    fill: float = 0.0
    offset: float = 0.0
    periods: tuple[int, ...] = ()
    categories: tuple[str, ...] = ()
    flag: bool = False
    day_first: bool = False
    unit: Unit = ""

    @property
    def is_plain(self) -> bool:
        """Whether the column's only feature is the number in the cell."""
        return self.kind == "number" and not (self.offset or self.flag)

    def features(self) -> Iterator[tuple[str, bool]]:
        """Yield the name of each feature, and whether it is an indicator: 0 or 1."""
        if self.kind != "category":
            yield self.name, False
        for period in self.periods:
            yield from ((f"{self.name} {wave}({PERIODS.get(period, period)})", False) for wave in ("sin", "cos"))
        yield from ((f"{self.name}={category}", True) for category in self.categories)
        if self.flag:
            yield f"{self.name} missing", True

    def encode(self, values: NDArray, out: NDArray[np.float32]) -> None:
        """Write the features of `values` [n] into the zeroed array `out` [n, features].

        A value is a number, a date in seconds, a position in `categories`, `OTHER`, or NaN for a missing cell.
        """
        missing = np.isnan(values)
        if self.flag:
            out[:, -1] = missing
        if self.kind == "category":
            rows = np.flatnonzero(values >= 0)
            out[rows, values[rows].astype(np.intp)] = 1
            return
        filled = np.where(missing, self.fill, values.astype(np.float64))
        out[:, 0] = filled - self.offset
        for place, period in enumerate(self.periods):
            phase = filled % period * (2 * math.pi / period)
            out[:, 1 + 2 * place], out[:, 2 + 2 * place] = np.sin(phase), np.cos(phase)


class Label(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The label column: its name and number, the task, the value of `--missing-labels`, and a duration's unit."""

    name: str
    position: int
    task: Task
    missing: Literal["skip", "class", "refuse"]
    unit: Unit = ""


class SampleSplit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How the `rows` with a label were split: the fraction in the test set, and the seed that chose them."""

    rows: int
    test: float
    seed: int


class Encoding(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """How a table becomes samples and labels.

    Attributes:
        columns: The columns that give features, in the order of the features.
        label: The label column.
        width: The number of columns of the table, including those that are left out.
        split: How the test set was drawn.
        decimal: The decimal mark, or "" if the table did not show one.
        dates: The order of day and month, "" if the table did not show one, or None if it is not recorded.
        signs: The position and the sign of each column with a currency or percent sign; None if they are not recorded.
        text_encoding: The value of `--encoding`, by default "utf-8"; "" if it is unknown.
        literal: Whether the labels were read exactly as they are written (`--preprocess none`).
        mean: After `--standardise`, each feature is finally replaced by `(feature - mean) * scale`.
        scale: See `mean`.
    """

    columns: tuple[Column, ...]
    label: Label
    width: int
    split: SampleSplit
    decimal: Literal["", ".", ","] = ""
    dates: Literal["", "day-first", "month-first"] | None = None
    signs: tuple[tuple[int, str], ...] | None = None
    text_encoding: str = ""
    literal: bool = False
    mean: tuple[float, ...] = ()
    scale: tuple[float, ...] = ()

    @classmethod
    def from_json(cls, stored: Any, where: str) -> Encoding:
        """Rebuild an encoding from `to_json`. Raise `ValueError`, which names `where`, if it is invalid."""
        if isinstance(stored, dict):
            stored = dict(stored)
            check_format(stored.pop(ENCODING_FORMAT_KEY, FORMAT), where)
        encoding = typed_json.convert(stored, cls, where)
        columns = encoding.columns
        if (
            not all(
                0 <= position < encoding.width
                for position in (encoding.label.position, *(each.position for each in columns))
            )
            or any(each.categories if each.kind != "category" else each.periods for each in columns)
            or any(period <= 0 for each in columns for period in each.periods)
            or {len(encoding.mean), len(encoding.scale)} not in ({0}, {len(encoding.features())})
        ):
            raise ValueError(f"{where} is inconsistent")
        return encoding

    def to_json(self) -> dict[str, Any]:
        """Return the encoding as dictionaries and lists."""
        return json.loads(msgspec.json.encode(self)) | {ENCODING_FORMAT_KEY: FORMAT}

    @property
    def is_plain(self) -> bool:
        """Whether each feature is the number in a cell, apart from `--standardise`."""
        return all(column.is_plain for column in self.columns)

    def check_signs(self, other: Encoding, where: str) -> None:
        """Raise `DataError` if a column of the table `where`, which `other` describes, has another unit than here."""
        if self.signs is None or other.signs is None:
            return
        signs, other_signs = dict(self.signs), dict(other.signs)
        by_name = {each.name: each for each in other.columns if each.name}
        pairs: list[tuple[Column | Label, Column | Label]] = [(self.label, other.label)]
        pairs += [(own, by_name.get(own.name, each)) for own, each in zip(self.columns, other.columns, strict=False)]
        for own, given in pairs:
            sign, other_sign = signs.get(own.position, ""), other_signs.get(given.position, "")
            if are_other_units(sign, other_sign):
                raise DataError(
                    f"{where}: column {given.name or given.position!r} has {other_sign or 'no sign'}, but had "
                    f"{sign or 'no sign'} in training; convert the cells to the unit and the sign of training"
                )

    def features(self) -> list[tuple[str, bool]]:
        """Return the name of each feature, and whether it is an indicator: 0 or 1."""
        return [feature for column in self.columns for feature in column.features()]
