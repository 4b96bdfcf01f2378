"""Validate the simulator's TOML input (topologies, model descriptions) against typed, range-checked schemas."""

from __future__ import annotations

from collections.abc import Mapping
from reprlib import repr as shortened
from typing import Annotated, Any, TypeVar, get_args

import msgspec
from msgspec import Meta

from hpcdist.util.text_files import TextFileError, suggestion

Struct = TypeVar("Struct", bound=msgspec.Struct)

# The upper bounds keep the simulator's products and quotients finite. NaN is outside every range.
Count = Annotated[int, Meta(ge=0, le=10**9, description="an integer from 0 to 1e9")]
PositiveCount = Annotated[int, Meta(ge=1, le=10**9, description="an integer from 1 to 1e9")]
Amount = Annotated[float, Meta(ge=0, le=1e30, description="a number from 0 to 1e30")]


def convert(table: Mapping[str, Any], schema: type[Struct], where: str) -> Struct:
    """Validate a parsed TOML table against the msgspec struct type `schema`, and return it as an instance.

    Args:
        table: The parsed table.
        schema: The struct. Each field is annotated with a `Meta` whose description completes "KEY must be ...".
        where: The name of the file and the table, for errors.

    Raises:
        TextFileError: If a key is unknown or missing, or a value has the wrong type or is out of range.
    """
    fields = {field.name: field for field in msgspec.structs.fields(schema)}
    values = {}
    for key, value in table.items():
        if key not in fields:
            raise TextFileError(f"{where}: unknown key {shortened(key)}; {suggestion(key, fields)}")
        try:
            values[key] = msgspec.convert(value, fields[key].type)
        except msgspec.ValidationError:
            expected = get_args(fields[key].type)[1].description
            raise TextFileError(f"{where}: {key} must be {expected}, got {shortened(value)}") from None
    if missing := [key for key, field in fields.items() if field.required and key not in values]:
        raise TextFileError(f"{where}: add a value for {', '.join(missing)}")
    return schema(**values)
