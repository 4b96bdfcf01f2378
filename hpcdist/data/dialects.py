"""Detect the encoding and the separator of a text table, and split it into rows."""

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from hpcdist.data.cells import is_missing, is_number
from hpcdist.data.dataset import DataError
from hpcdist.util import text_files

SAMPLE_LINES, SAMPLE_CHARACTERS = 1000, 2 << 20  # the start of the file, from which everything is detected
SNIFFED_LINES, SNIFFED_CHARACTERS = 40, 16 << 10  # the part of the sample on which separators are tried
USUAL = ",;\t| "
WINDOWS = "cp1252"  # what Excel writes as plain "CSV" in Western locales
NAMES = {",": "commas", ";": "semicolons", "\t": "tabs", " ": "spaces"}

Row = tuple[int, list[str]]  # the line number and the cells


@dataclass(frozen=True)
class Dialect:
    """The encoding, separator and quote character of a CSV-like table.

    A space as the separator matches any sequence of spaces and tabs.
    """

    encoding: str
    separator: str = ","
    quote: str = '"'

    def __str__(self) -> str:
        encoding = self.encoding.upper().removesuffix("-SIG")
        return f"{encoding} text, separated by {NAMES.get(self.separator, repr(self.separator))}"

    def split(self, path: Path, lines: Iterable[str]) -> Iterator[Row]:
        """Split text lines into fields, and yield (line number, fields) for each non-empty row."""
        if self.separator == " ":
            lines = (line.replace("\t", " ").strip(" \n") + "\n" for line in lines)
        reader = csv.reader(lines, delimiter=self.separator, quotechar=self.quote, skipinitialspace=True)
        try:
            for cells in reader:
                if any(map(str.strip, cells)):
                    yield reader.line_num, cells
        except csv.Error as error:
            raise DataError(f"{path}, line {reader.line_num}: {error}; is a quote not closed?") from None

    def rows(self, path: Path) -> Iterator[Row]:
        """Read the table file `path`, and yield (line number, fields) for each non-empty row."""
        return self.split(path, _lines(path, self.encoding))


def detect(path: Path, encoding: str | None, separator: str | None) -> tuple[Dialect, list[Row]]:
    """Return the CSV dialect (encoding, separator and quote character) of a table file, and its first rows.

    The encoding and the separator are detected if they are None.
    """
    if encoding is None:
        with text_files.open_bytes(path) as file:
            encoding = text_files.detect_encoding(file.read(text_files.SNIFFED), WINDOWS)
    sample, characters = list[str](), 0
    for line in _lines(path, encoding):
        sample.append(line)
        characters += len(line)
        if len(sample) >= SAMPLE_LINES or (characters > SAMPLE_CHARACTERS and len(sample) >= 4):
            break
    content = [line for line in sample if line.strip()]
    sniffed = content[-max(1, min(SNIFFED_LINES, SNIFFED_CHARACTERS * len(content) // max(1, characters))) :]
    guess = _sniff("".join(sniffed)[-SNIFFED_CHARACTERS:], encoding, separator)
    others = [Dialect(encoding, each) for each in separator or USUAL]
    dialect = max([*others, *filter(None, [guess])], key=lambda each: _score(each, path, sniffed))
    return dialect, list(dialect.split(path, sample))


def _lines(path: Path, encoding: str) -> Iterator[str]:
    return text_files.lines(path, encoding, "if it is a text table, give its --encoding")


def _sniff(text: str, encoding: str, separator: str | None) -> Dialect | None:
    """Guess the separator and the quote character of `text` with the CleverCSV library. Return None if that fails."""
    import clevercsv  # slow to import, and only tables need it

    found = clevercsv.Detector().detect(text, delimiters=[separator] if separator else None) if text else None
    if found is None or not found.delimiter or found.delimiter in ".-+\"'":
        return None
    return Dialect(encoding, found.delimiter, found.quotechar or '"')


def _score(dialect: Dialect, path: Path, lines: list[str]) -> tuple[float, ...]:
    """Rate how well a CSV dialect splits `lines` into a rectangular table of numbers; higher is better.

    Ties go to the dialect that yields more digits, and then fewer leftover quote characters.

    A rectangular result alone is not enough: lines like `5,1;3,5;0` split evenly at commas and at semicolons.
    """
    try:
        rows = [cells for _, cells in dialect.split(path, lines)]
    except DataError:
        return (0.0,)
    width = usual_width(rows)
    if width < 2:
        return (0.0,)
    fitting = [cells[:64] for cells in rows if len(cells) == width]
    numbers = sum(sum(is_number(cell) or is_missing(cell) for cell in cells) / len(cells) for cells in fitting)
    quoted = sum(cell.startswith(("'", '"')) for cells in fitting for cell in cells)
    digits = sum(len(cell) for cells in fitting for cell in cells if is_number(cell))
    return (numbers + 0.01 * len(fitting)) / len(rows), digits, -quoted


def usual_width(rows: list[list[str]]) -> int:
    """Return the most common number of fields per table row; in a tie, the larger number."""
    counts = Counter(map(len, rows))
    return max(counts, key=lambda width: (counts[width], width), default=0)
