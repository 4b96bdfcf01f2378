"""Validate the header of a sweep's JSON file, which is everything except its results."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any

import msgspec

from hpcdist.collectives.choose.table import parse_model
from hpcdist.util import typed_json


class _Network(msgspec.Struct):
    """Schema of the "network" entry, limited to the keys that the scaling figure needs."""

    transport: str = "unknown"
    rate: Annotated[float, msgspec.Meta(ge=0)] | None = None
    virtual: bool = False


class _Machine(msgspec.Struct):
    """Schema of the "machine" entry in a sweep's JSON file, limited to the keys that `hpcdist merge` needs."""

    ranks: int
    ranks_per_node: list[int] = []
    network: _Network | None = None
    nics: int = 0
    link_rate: Annotated[float, msgspec.Meta(ge=1)] | None = None
    devices: dict[str, Any] = {}


class _Sweep(msgspec.Struct):
    """Schema of the header of one sweep's JSON results. The key `file` is present only after `hpcdist merge`."""

    start_time: str
    command: list[str]
    machine: dict[str, Any]
    model: dict[str, Any]
    interrupted: bool
    version: int | None = None
    config: dict[str, Any] = {}
    left_out: list[str] = []
    warnings: list[str] = []
    file: str = ""


class _Merged(msgspec.Struct):
    """Schema of the header of a JSON file written by `hpcdist merge`.

    `owners` holds, for each result, the index of the sweep that measured it.
    """

    version: int
    sweeps: Annotated[list[_Sweep], msgspec.Meta(min_length=1)]
    owners: list[int] | None = None
    model: dict[str, Any] = {}
    interrupted: bool = False


def check_header(head: dict[str, Any], results: int, where: str) -> None:
    """Validate `head`, the header of a JSON file written by `hpcdist sweep` or `hpcdist merge`.

    `results` is the number of results in the file.

    Raises:
        ValueError: If a key is missing, unknown or invalid. The message starts with `where`.
    """
    if "sweeps" not in head:
        _check_sweep(typed_json.convert_exactly(head, _Sweep, where), where)
        return
    merged = typed_json.convert_exactly(head, _Merged, where)
    for number, sweep in enumerate(merged.sweeps):
        _check_sweep(sweep, f"{where}: sweeps[{number}]")
    owners = merged.owners
    if owners is not None and (len(owners) != results or not set(owners) <= set(range(len(merged.sweeps)))):
        raise ValueError(f"{where}: owners: expected an index into 'sweeps' for each of the {results} results")


def _check_sweep(sweep: _Sweep, where: str) -> None:
    typed_json.convert(sweep.machine, _Machine, f"{where}: machine")
    parse_model(sweep.model, where)
    try:
        datetime.fromisoformat(sweep.start_time).timestamp()
    except (ValueError, OverflowError):
        raise ValueError(f"{where}: start_time: expected an ISO 8601 time; found {sweep.start_time!r:.60}") from None
