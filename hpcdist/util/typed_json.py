"""Write standards-compliant JSON, and decode JSON into typed objects with errors that name the invalid field."""

from __future__ import annotations

import json
import math
import re
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from hpcdist.util.text_files import suggestion

T = TypeVar("T")


def text(document: Any, indent: int | None = 1) -> str:
    """Serialize `document` as JSON with a trailing newline. Infinities and NaN, which JSON lacks, become null."""
    try:
        return json.dumps(document, indent=indent, allow_nan=False) + "\n"
    except ValueError:
        return json.dumps(_finite(document), indent=indent, allow_nan=False) + "\n"


def lines(document: Any, depth: int) -> str:
    """Serialize `document` as JSON, indenting only the outer `depth` levels. Each deeper value stays on one line."""
    return _lines(document, depth, "\n") + "\n"


def _lines(document: Any, depth: int, end: str) -> str:
    if not depth or not document or not isinstance(document, dict | list):
        return text(document, None)[:-1]
    inner = end + " "
    if isinstance(document, list):
        return f"[{inner}{f',{inner}'.join(_lines(item, depth - 1, inner) for item in document)}{end}]"
    named = (f"{text(name, None)[:-1]}: {_lines(item, depth - 1, inner)}" for name, item in document.items())
    return f"{{{inner}{f',{inner}'.join(named)}{end}}}"


def _finite(document: Any) -> Any:
    if isinstance(document, dict):
        return {name: _finite(value) for name, value in document.items()}
    if isinstance(document, list | tuple):
        return [_finite(value) for value in document]
    return None if isinstance(document, float) and not math.isfinite(document) else document


def decode(content: str | bytes, kind: type[T], where: str) -> T:
    """Parse JSON and convert it to the type `kind`.

    Args:
        content: The JSON text.
        kind: Target type: a `msgspec.Struct`, a dataclass, or any other type that msgspec supports.
        where: File name to use in error messages.

    Raises:
        ValueError: If `content` is not valid JSON or does not match `kind`. A mismatch is reported as
            "file: field: expectation; found value".
    """
    try:
        document = msgspec.json.decode(content)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"{where}: invalid JSON ({error})") from None
    return convert(document, kind, where)


def convert(document: Any, kind: type[T], where: str) -> T:
    """Convert an already parsed JSON document to the type `kind`. See `decode` for arguments and errors."""
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        expected, _, place = str(error).partition(" - at `$")
        place = place.rstrip("`").lstrip(".")
        value = _at(document, place)
        raise ValueError(f"{where}: {f'{place}: ' if place else ''}{expected}; found {value!r:.60}") from None


def convert_exactly(document: Any, kind: type[T], where: str) -> T:
    """Convert parsed JSON to the type `kind`, rejecting unknown keys with an error that suggests the closest one."""
    _refuse_unknown_keys(document, inspect.type_info(kind), where, "")
    return convert(document, kind, where)


def _refuse_unknown_keys(document: Any, kind: inspect.Type, where: str, place: str) -> None:
    if isinstance(kind, inspect.StructType | inspect.DataclassType) and isinstance(document, dict):
        known = {field.encode_name: field.type for field in kind.fields}
        for key, value in document.items():
            if key not in known:
                raise ValueError(f"{where}: {place and f'{place}: '}unknown key {key!r:.60}; {suggestion(key, known)}")
            _refuse_unknown_keys(value, known[key], where, f"{place}.{key}".lstrip("."))
    elif isinstance(kind, inspect.ListType | inspect.VarTupleType) and isinstance(document, list):
        for number, item in enumerate(document):
            _refuse_unknown_keys(item, kind.item_type, where, f"{place}[{number}]")


def _at(document: Any, place: str) -> Any:
    """Return the value in a JSON document at a path from a msgspec error, such as `rules[0].size`.

    The lookup stops at `[...]`, which msgspec writes in place of a dict key.
    """
    for name, index in re.findall(r"(\w+)|\[(\d+)\]", place.partition("[...]")[0]):
        document = document[int(index)] if index else document[name]
    return document
