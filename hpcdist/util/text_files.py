"""Read users' text files: data tables, configs, topologies, pipeline schedules and JSON.

A file may be gzip-compressed, and encoded as UTF-8, UTF-16 or UTF-32, with or without a byte-order mark, and with any
line ending. Every error is a `TextFileError` of one line that names the file, and the line where that is known.
"""

from __future__ import annotations

import codecs
import io
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from hpcdist.util.storage import retried

MAX_DOCUMENT = 256 << 20  # characters of a file that is read as a whole
MAX_LINE = 64 << 20  # characters of one line of a file that is streamed
SNIFFED = 1 << 20  # bytes from which the encoding is detected
UTF_8 = "utf-8-sig"

_GZIP = b"\x1f\x8b"
# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_MARKS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
    ((codecs.BOM_UTF8,), UTF_8),
)
_UNDECODED = re.compile("[\0\udc80-\udcff]")  # NUL, or a byte that the error handler "surrogateescape" has kept


class TextFileError(ValueError):
    """A file is not readable text, or not the JSON or TOML that was expected."""


def suffix_of(path: Path) -> str:
    """Return the file's extension in lower case, ignoring a final `.gz`."""
    return Path(path.name.lower().removesuffix(".gz")).suffix


@contextmanager
def open_bytes(path: Path) -> Iterator[IO[bytes]]:
    """Open a file for reading, and decompress it if its content is gzip.

    Raises:
        OSError: The file cannot be opened.
        TextFileError: The compressed data is damaged.
    """
    with open(path, "rb") as raw:
        if not raw.peek(2).startswith(_GZIP):
            yield raw
            return
        import gzip
        import zlib

        try:
            with gzip.GzipFile(fileobj=raw) as unpacked:
                yield io.BufferedReader(unpacked)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise TextFileError(f"{path}: the gzip data is damaged or incomplete ({error})") from None


def detect_encoding(start: bytes, fallback: str = UTF_8) -> str:
    """Return the encoding of a file from its first bytes; `fallback` if they are not Unicode."""
    for marks, encoding in _MARKS:
        if start.startswith(marks):
            return encoding
    even, odd = start[:512:2].count(0), start[1:512:2].count(0)
    if max(even, odd) > len(start[:512]) / 4 > 4 * min(even, odd):  # mostly ASCII, as UTF-16 without a mark
        return "utf-16-be" if even > odd else "utf-16-le"
    try:
        codecs.getincrementaldecoder("utf-8")().decode(start, final=len(start) < SNIFFED)
    except UnicodeDecodeError:
        return fallback
    return UTF_8


def lines(
    path: Path, encoding: str | None = None, advice: str = "save the file as UTF-8", tolerant: bool = False
) -> Iterator[str]:
    r"""Yield the lines of a text file in bounded memory. Every line ending becomes `\n`.

    Args:
        path: The file, or a pipe.
        encoding: The encoding, or None to detect it.
        advice: What an error tells the user to do about text in another encoding.
        tolerant: Drop the bytes that are not text. This suits logs, to which any program may have written.

    Raises:
        OSError: The file cannot be read.
        TextFileError: The content is not text in that encoding, or a line is longer than `MAX_LINE`.
    """
    with open_bytes(path) as binary:
        encoding = encoding or detect_encoding(binary.peek(SNIFFED))  # type: ignore[attr-defined]
        name = encoding.upper().removesuffix("-SIG")
        text, number = io.TextIOWrapper(binary, encoding, errors="surrogateescape"), 1
        try:
            while line := text.readline(MAX_LINE + 1):
                if len(line) > MAX_LINE:
                    raise TextFileError(f"{path}, line {number}: longer than the limit of {MAX_LINE >> 20} MiB")
                if tolerant:
                    line = _UNDECODED.sub("", line)
                elif "\0" in line or (not line.isascii() and _UNDECODED.search(line)):
                    raise TextFileError(f"{path}, line {number}: this is not {name} text; {advice}")
                # Concatenated files have a mark at each seam, and DOS programs end a file with Ctrl-Z.
                yield line.removeprefix("\ufeff").removesuffix("\x1a")
                number += 1
        except UnicodeError as error:
            raise TextFileError(f"{path}, near line {number}: this is not {name} text ({error}); {advice}") from None


@retried
def read_text(path: Path, tolerant: bool = False) -> str:
    """Return the whole text of a file; see `lines`. A file of more than `MAX_DOCUMENT` characters is refused."""
    text = io.StringIO()
    for line in lines(path, tolerant=tolerant):
        if text.tell() + len(line) > MAX_DOCUMENT:
            raise TextFileError(f"{path}: larger than the limit of {MAX_DOCUMENT >> 20} MiB for this kind of file")
        text.write(line)
    return text.getvalue()


def parse_json(text: str, where: object) -> Any:
    """Parse JSON. `where` names the file in a `TextFileError`, which also gives the line."""
    return _parsed(json.loads, text, where, "JSON")


def parse_toml(text: str, where: object) -> dict[str, Any]:
    """Parse TOML. `where` names the file in a `TextFileError`, which also gives the line."""
    import tomllib

    return _parsed(tomllib.loads, text, where, "TOML")


def _within_depth(document: Any) -> Any:
    """Return `document`, or raise RecursionError. From Python 3.12, the JSON parser ignores the recursion limit."""
    level: list[Any] = [[document]]
    for _ in range(sys.getrecursionlimit()):
        contents = (parent.values() if isinstance(parent, dict) else parent for parent in level)
        level = [child for children in contents for child in children if type(child) in (dict, list)]
        if not level:
            return document
    raise RecursionError


def _parsed(parse: Callable[[str], Any], text: str, where: object, language: str) -> Any:
    try:
        return _within_depth(parse(text))
    except RecursionError:
        raise TextFileError(f"{where}: the {language} is nested too deeply") from None
    except ValueError as error:
        raise TextFileError(f"{where}: not valid {language}: {error}") from None


def suggestion(word: str, known: Iterable[str]) -> str:
    """Return a hint for an error about the unknown key `word`: "did you mean X?", or else a list of the valid keys."""
    import difflib

    names = list(known)
    close = difflib.get_close_matches(word.lower().replace("-", "_"), names, n=1)
    if close:
        return f"did you mean {close[0]}?"
    return f"choose from {', '.join(names[:20])}{', ...' if len(names) > 20 else ''}"


class _Lines(str):
    """Escaped lines. The type marks their line breaks as intended, also as the message of an exception."""

    def __str__(self) -> str:
        return self


def printable(text: object) -> str:
    """Return text for one line of a terminal, with newlines, escape sequences and other control characters escaped.

    A result of `printable_lines`, or an exception with it as its message, keeps its lines.
    """
    text = str(text)
    if isinstance(text, _Lines):
        return text
    return "".join(
        character if character.isprintable() or character == "\xa0" else ascii(character)[1:-1] for character in text
    )


def printable_lines(*lines: object) -> str:
    """Return a message of several lines, each of them escaped. Within a longer string, it counts as one line again."""
    return _Lines("\n".join(map(printable, lines)))
