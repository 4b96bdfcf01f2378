"""Read the rows of a text table or a Parquet file as Arrow columns, a few megabytes at a time."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from hpcdist.data import dialects, table_layout
from hpcdist.data.cells import NO_NUMBER, POINT
from hpcdist.data.dataset import DataError
from hpcdist.data.dialects import Row
from hpcdist.data.table_layout import TableLayout, is_comment
from hpcdist.data.table_options import TableOptions

CHARACTERS = 4 << 20  # of a text table that are parsed at a time
PER_THREAD = 1 << 20  # bytes of those that one of pyarrow's threads parses; they fit into a core's cache
CELLS = 1 << 18  # of a Parquet file that are read at a time
PARQUET = b"PAR1"
PANDAS_INDEX = "__index_level_"


@dataclass(frozen=True)
class Block:
    """Consecutive samples of a table.

    Attributes:
        columns: The label and feature columns by number. Each is text without nulls, or float64 with nulls.
        lines: The number of each sample's line, or of its row in a Parquet file.
    """

    columns: dict[int, pa.Array]
    lines: NDArray[np.int64]

    def select(self, chosen: NDArray[np.bool_]) -> Block:
        """Return the samples for which `chosen` is true."""
        if chosen.all():
            return self
        mask = pa.array(chosen)
        return Block({number: cells.filter(mask) for number, cells in self.columns.items()}, self.lines[chosen])


def open_table(path: Path, options: TableOptions) -> TextTable | ParquetTable:
    """Open a table of either kind, and detect its layout from the first rows."""
    with open(path, "rb") as file:
        is_parquet = file.read(len(PARQUET)) == PARQUET
    return ParquetTable(path, options) if is_parquet else TextTable(path, options)


class TextTable:
    """A CSV-like table.

    pyarrow parses each block of text that has one sample per line. Python's csv module is the reference, and reads the
    other blocks: those with ragged rows, empty lines, or line breaks inside quotes.

    Attributes:
        layout: Where the samples start, and the role of each column.
        sample: The cells of each column in the first rows.
    """

    def __init__(self, path: Path, options: TableOptions) -> None:
        self._path = path
        self._dialect, rows = dialects.detect(path, options)
        self.layout, self.sample = table_layout.detect(path, rows, options)
        self.layout.notes.insert(0, f"{self._dialect} (--encoding, --separator)")
        self._used = sorted({self.layout.label, *self.layout.features})

    def blocks(self, numbers: Sequence[int]) -> Iterator[Block]:
        """Yield all samples. The columns `numbers` are float64 in the blocks in which they are written plainly."""
        typed = [column for column in numbers if column and _is_plain(self.sample[column], self.layout.numbers.decimal)]
        with dialects.TextReader(self._path, self._dialect.encoding) as reader:
            yield self._split("", 0, reader.lines(), self.layout.first_line)
            while True:
                before = reader.line
                if not (text := reader.read(CHARACTERS)):
                    return
                block = self._parse(text, before, reader.line - before, typed)
                yield block or self._split(text, before, reader.lines(), reader.line)

    def _split(self, text: str, before: int, more: Iterator[str], last: int) -> Block:
        """Split `text`, which follows line `before`, with the csv module; read `more` up to line `last`."""
        rows: list[Row] = []
        for line, cells in self._dialect.split(self._path, chain(io.StringIO(text), more), before):
            if self._is_sample(line, cells):
                rows.append((line, cells))
            if line >= last:
                break
        columns = {column: pa.array([cells[column] for _, cells in rows], pa.string()) for column in self._used}
        return Block(columns, np.array([line for line, _ in rows], np.int64))

    def _is_sample(self, line: int, cells: list[str]) -> bool:
        """Return whether a row is a sample, not a title, comment or header. Raise `DataError` if it is ragged."""
        width, header = self.layout.width, self.layout.header
        if line < self.layout.first_line or ("#" in cells[0] and is_comment(cells, self.layout.hash_width)):
            return False
        if header and cells[0].strip() == header[0] and [cell.strip() for cell in cells] == header:
            return False
        is_padded = len(cells) > width and not any(map(str.strip, cells[width:]))
        if len(cells) != width and (len(cells) != self._used[-1] + 1 or header) and not is_padded:
            raise DataError(f"{self._path}, line {line}: {len(cells)} columns, but the table has {width}")
        return True

    def _parse(self, text: str, before: int, count: int, typed: Sequence[int]) -> Block | None:
        """Parse the `count` lines of `text` with pyarrow. Return None if `_split` may give other rows."""
        separator, quote = self._dialect.separator, self._dialect.quote
        if not (separator + quote).isascii():
            return None
        if separator == " ":
            if (squeezed := _squeezed(text)) != text and quote in text:
                return None
            text = squeezed
        if quote in text and (text.startswith(" ") or _has_space_before_quote(text, separator, quote)):
            return None
        last = text[text.rfind("\n", 0, -1) + 1 :]
        if quote in last and not self._is_closed(last):
            return None
        raw = pa.py_buffer(text.encode())
        table = self._read_csv(raw, typed, quote in text) or (self._read_csv(raw, (), quote in text) if typed else None)
        if table is None or len(table) != count:
            return None
        columns = {
            int(name): cells.chunk(0)
            for name, cells in zip(table.column_names, table.combine_chunks().columns, strict=True)
        }
        block = Block(columns, np.arange(before + 1, before + 1 + count))
        doubtful = self._may_be_no_sample(block)
        if doubtful.any():
            lines = text.split("\n")
            for row in np.flatnonzero(doubtful).tolist():
                split = self._dialect.split(self._path, [lines[row]], before + row)
                doubtful[row] = not any(self._is_sample(*each) for each in split)
        return block.select(~doubtful)

    def _is_closed(self, line: str) -> bool:
        try:
            list(csv.reader([line], delimiter=self._dialect.separator, quotechar=self._dialect.quote, strict=True))
        except csv.Error:
            return False
        return True

    def _read_csv(self, raw: pa.Buffer, typed: Sequence[int], has_quotes: bool) -> pa.Table | None:
        types = {str(column): pa.string() for column in (0, *self._used)} | {str(each): pa.float64() for each in typed}
        names = [str(column) for column in range(self.layout.width)]
        with suppress(pa.ArrowInvalid):
            return pyarrow.csv.read_csv(
                raw,
                pyarrow.csv.ReadOptions(block_size=PER_THREAD, column_names=names),
                pyarrow.csv.ParseOptions(
                    delimiter=self._dialect.separator, quote_char=self._dialect.quote, newlines_in_values=has_quotes
                ),
                pyarrow.csv.ConvertOptions(
                    check_utf8=False,
                    column_types=types,
                    null_values=[space + marker for marker in NO_NUMBER for space in ("", " ")],
                    decimal_point=self.layout.numbers.decimal,
                    include_columns=list(types),
                ),
            )
        return None

    def _may_be_no_sample(self, block: Block) -> NDArray[np.bool_]:
        """Return for each row whether its first cell and its label fit a comment, an empty row or the header."""
        first, label = (pc.utf8_trim_whitespace(block.columns[column]) for column in (0, self.layout.label))
        doubtful = pc.starts_with(first, "#")
        for names in filter(None, ([""] * self.layout.width, self.layout.header)):
            doubtful = pc.or_(doubtful, pc.and_(pc.equal(first, names[0]), pc.equal(label, names[self.layout.label])))
        return doubtful.to_numpy(zero_copy_only=False, writable=True)


def _is_plain(cells: Sequence[str], decimal: str) -> bool:
    """Return whether pyarrow can convert these cells to numbers by itself."""
    characters = set("".join(set(cells) - NO_NUMBER))
    return characters <= set(f"0123456789+-eE{decimal}")


def _has_space_before_quote(text: str, separator: str, quote: str) -> bool:
    """Return whether a quoted cell may start with spaces, which the csv module skips and pyarrow does not."""
    return f" {quote}" in text and any(f"{start} {quote}" in text for start in (separator, " ", "\n"))


def _squeezed(text: str) -> str:
    """Return lines with one space between their words, and none at their ends."""
    text = text.replace("\t", " ")
    while "  " in text:
        text = text.replace("  ", " ")
    return text.replace("\n ", "\n").replace(" \n", "\n").removeprefix(" ")


class ParquetTable:
    """A Parquet file. It has the attributes of a `TextTable`, and gives the same samples as its CSV form would."""

    def __init__(self, path: Path, options: TableOptions) -> None:
        self._path = path
        with self._batches(dialects.SAMPLE_LINES) as batches:
            first = next(batches, None)
            if not first:
                raise DataError(f"{path} is empty")
            self._types = first.schema.types
            self.sample = [_text(cells).to_pylist() if _is_flat(cells.type) else [""] * len(cells) for cells in first]
        names = [name.strip() for name in first.schema.names]
        self.layout = TableLayout(path, 1, len(names), names, unit="row")
        index = [name for name in names if name.startswith(PANDAS_INDEX) and name not in (*options.keep, options.label)]
        self.layout.notes += [f"left out column {name!r}, which is an unnamed index (--keep {name})" for name in index]
        table_layout.assign_columns(self.layout, self.sample, replace(options, drop=(*options.drop, *index)))
        self.layout.numbers = POINT
        for column in (self.layout.label, *self.layout.features):
            if not _is_flat(self._types[column]):
                raise DataError(
                    f"{path}: {self.layout.describe(column)} holds {self._types[column]}, not numbers, text or dates; "
                    f"leave it out with --drop {self.layout.argument(column)}"
                )

    @contextmanager
    def _batches(self, rows: int) -> Iterator[Iterator[pa.RecordBatch]]:
        from pyarrow.parquet import ParquetFile  # text tables do without it

        try:
            with ParquetFile(self._path, buffer_size=1 << 16, pre_buffer=False) as file:
                yield file.iter_batches(rows, use_threads=False)
        except (pa.ArrowException, OSError) as error:
            raise DataError(f"{self._path} cannot be read as a Parquet file: {str(error).splitlines()[0]}") from None

    def blocks(self, numbers: Sequence[int]) -> Iterator[Block]:
        """Yield all samples. Those of the columns `numbers` that have a numeric type are float64."""
        convert: dict[int, Callable[[pa.Array], pa.Array]] = dict.fromkeys(
            (self.layout.label, *self.layout.features), _text
        )
        for column in numbers:
            if pa.types.is_floating(self._types[column]) or pa.types.is_integer(self._types[column]):
                convert[column] = lambda cells: cells.cast(pa.float64(), safe=False)
        first = 1
        with self._batches(max(dialects.SAMPLE_LINES, CELLS // self.layout.width)) as batches:
            for batch in batches:
                columns = {column: converted(batch.column(column)) for column, converted in convert.items()}
                yield Block(columns, np.arange(first, first + len(batch)))
                first += len(batch)


def _is_flat(kind: pa.DataType) -> bool:
    others = pa.types.is_nested, pa.types.is_binary, pa.types.is_large_binary, pa.types.is_fixed_size_binary
    return not (any(check(kind) for check in others) or isinstance(kind, pa.BaseExtensionType))


def _text(cells: pa.Array) -> pa.Array:
    if pa.types.is_timestamp(cells.type):  # as UTC, for which Arrow needs no time zone database
        cells = cells.cast(pa.timestamp("us"), safe=False)
    elif pa.types.is_time(cells.type):
        cells = cells.cast(pa.time32("s"), safe=False)
    return cells.cast(pa.string()).fill_null("")
