"""Read a text table of samples and labels, such as a CSV file, in bounded memory."""

from __future__ import annotations

import tempfile
import unicodedata
import weakref
from array import array
from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hpcdist.data import dialects, labels, table_layout
from hpcdist.data.cells import BOOLEANS, is_missing, is_number
from hpcdist.data.dataset import DataError
from hpcdist.data.dialects import Row
from hpcdist.data.source import ALL, Source, Stream, rows_per_block
from hpcdist.data.table_layout import CLASS, SKIP, TableLayout, TableOptions, is_comment

CELLS = 1 << 18  # cells that are converted at a time
MAX_LABELS = 1_000_000  # different labels in a table
MAX_NAMED = 4096  # the column names of a wider table are not stored, which keeps checkpoints small


def read(path: Path, options: TableOptions, scratch: Path | None = None) -> Source:
    """Read a CSV-like table. Its samples are kept as float32 in a temporary file, and only its labels in memory.

    Args:
        path: The table.
        options: The user's options for reading the table. Options that are not set are detected.
        scratch: Folder for the temporary file. Default: the system's temporary folder.

    Raises:
        OSError: The table cannot be read, or the temporary file cannot be written.
        ValueError: The table is not usable; the message names the line and the column.
    """
    dialect, sample = dialects.detect(path, options.encoding, options.separator)
    layout = table_layout.detect(path, sample, options)
    spool, found = _Spool(len(layout.features), scratch), _Labels(layout, options)
    rows = (row for row in _samples(dialect.rows(path), layout) if found.add(*row))
    while block := list(islice(rows, max(1, CELLS // layout.width))):
        spool.append(_features(block, layout))
    if not spool.rows:
        raise DataError(f"{path} has no rows with a label")
    classes, names = found.classes()
    notes = [f"{dialect} (--encoding, --separator)", *layout.notes]
    if found.skipped:
        notes.append(f"skipped {found.skipped} rows without a label")
    notes += labels.warnings(layout.describe(layout.label), classes, names, "choose another column with --label")
    header = layout.header if len(layout.features) <= MAX_NAMED else None
    columns = [header[column] for column in layout.features] if header else []
    return Source({ALL: (spool.stream(), classes)}, names, notes, columns)


def _samples(rows: Iterator[Row], layout: TableLayout) -> Iterator[Row]:
    """Yield the table rows that are samples, skipping comments and repeated headers.

    Raise `DataError` if a row has the wrong number of columns.
    """
    width, header, last_used = layout.width, layout.header, max(layout.label, *layout.features)
    for line, cells in rows:
        if line < layout.first_line or ("#" in cells[0] and is_comment(cells)):
            continue
        if header and cells[0].strip() == header[0] and [cell.strip() for cell in cells] == header:
            continue
        if len(cells) != width and (len(cells) != last_used + 1 or header) and not _only_padding(cells, width):
            raise DataError(f"{layout.path}, line {line}: {len(cells)} columns, but the table has {width}")
        yield line, cells


def _only_padding(cells: list[str], width: int) -> bool:
    return len(cells) > width and not any(map(str.strip, cells[width:]))


def _features(block: list[Row], layout: TableLayout) -> NDArray[np.float32]:
    """Parse the feature columns of the table rows in `block`, and return them as an array [rows, features]."""
    x = np.empty((len(block), len(layout.features)), np.float32)
    rows = [cells for _, cells in block]
    with np.errstate(over="ignore"):
        if len(rows) >= len(layout.features):  # by columns, so that one column of booleans does not slow down all
            for place, column in enumerate(layout.features):
                x[:, place] = layout.numbers.parse_all(list(map(itemgetter(column), rows)))
        else:
            for place, cells in enumerate(rows):
                x[place] = layout.numbers.parse_all([cells[column] for column in layout.features])
    if np.isfinite(x).all():
        return x
    row, place = np.argwhere(~np.isfinite(x))[0]
    (line, cells), column = block[row], layout.features[place]
    cell, drop = cells[column].strip(), f"or leave the column out with --drop {layout.argument(column)}"
    if is_missing(cell):
        problem = f"the value is missing; fill it in, remove the row, {drop}"
    elif layout.numbers.parse(cell) is not None:
        problem = "features must be finite in float32"
    elif is_number(cell):
        problem = "it is unclear which mark is the decimal mark; give --decimal , or --decimal ."
    else:
        problem = f"features must be numbers; encode the column as numbers, make it the --label, {drop}"
    raise DataError(f"{layout.path}, line {line}: {cell[:60]!r} in {layout.describe(column)}: {problem}")


class _Spool:
    """Rows of float32 features in a temporary file without a name, which disappears with this object."""

    def __init__(self, features: int, folder: Path | None) -> None:
        self._file = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115, closed by the finalizer
        weakref.finalize(self, self._file.close)
        self._features, self.rows = features, 0

    def append(self, x: NDArray[np.float32]) -> None:
        x.tofile(self._file)
        self.rows += len(x)

    def stream(self) -> Stream:
        return Stream((self.rows, self._features), np.dtype(np.float32), self._blocks)

    def _blocks(self) -> Iterator[NDArray]:
        rows = rows_per_block((self.rows, self._features), np.float32)
        for first in range(0, self.rows, rows):
            self._file.seek(4 * first * self._features)
            yield np.fromfile(self._file, np.float32, rows * self._features).reshape(-1, self._features)


class _Labels:
    """A compact store of a table's label column: each distinct label once, and an integer code for each row.

    The line on which each label first appears is kept for error messages.
    """

    def __init__(self, layout: TableLayout, options: TableOptions) -> None:
        self._layout, self._options = layout, options
        self._codes: dict[str, int] = {}
        self._lines: list[int] = []
        self._rows = array("i")
        self.skipped = 0

    def add(self, line: int, cells: list[str]) -> bool:
        """Record a row's label. Return False if the row has none and is to be skipped."""
        text = cells[self._layout.label].strip()
        if text not in self._codes:
            as_class = text and (self._options.literal or self._options.missing_labels == CLASS)
            if is_missing(text) and not as_class:
                if self._options.missing_labels == SKIP:
                    self.skipped += 1
                    return False
                also = f", or --missing-labels class if {text!r} is a class" if text else ""
                raise self._error(line, f"the label is missing; give --missing-labels skip to skip such rows{also}")
            if len(self._codes) == MAX_LABELS:
                raise self._error(line, f"more than {MAX_LABELS:,} different labels; choose the classes with --label")
            self._codes[text] = len(self._codes)
            self._lines.append(line)
        self._rows.append(self._codes[text])
        return True

    def classes(self) -> tuple[NDArray[np.int64], list[str]]:
        """Return the class number of each recorded table row, and the original label of each class."""
        texts = list(self._codes)
        numbers = [None if text.lower() in BOOLEANS else self._layout.numbers.parse(text) for text in texts]
        if all(number is not None and number == number for number in numbers):
            values = np.array(
                [self._integer(*each) for each in zip(texts, numbers, self._lines, strict=True)], np.int64
            )
        else:
            values = np.array(texts if self._options.literal else [_normalised(text) for text in texts], object)
        classes, names = labels.classes_of(values)
        return classes[np.frombuffer(self._rows, np.intc)], names

    def _integer(self, text: str, number: float | None, line: int) -> int:
        exact = int(text) if text.lstrip("-").isdecimal() and len(text) < 100 else number
        if exact is None or not abs(exact) < labels.LARGEST or exact != int(exact):
            raise self._error(
                line,
                f"{text[:60]} is not a class. Labels must be text or integers of at most 18 digits, as hpcdist only "
                "classifies; choose another column with --label",
            )
        return int(exact)

    def _error(self, line: int, problem: str) -> DataError:
        return DataError(f"{self._layout.path}, line {line}, {self._layout.describe(self._layout.label)}: {problem}")


def _normalised(text: str) -> str:
    """Normalize a label, so that look-alike spellings form one class: Unicode NFC, and `True` for TRUE or true."""
    return text.capitalize() if text.lower() in BOOLEANS else unicodedata.normalize("NFC", text)
