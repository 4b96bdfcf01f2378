"""The migration of imported data set files, which releases up to 0.11.0 wrote by numbered reading rules."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpcdist.data import conventions
from hpcdist.data.conventions import FORMAT, FROM_HDF5, LATE_YEARS, RAW_VALUES, UNDERSCORES, UNKNOWN_SPLIT

BEFORE_0_4, RELEASE_0_4, RELEASE_0_5 = 1, 2, 3
BEFORE_SPREADSHEETS = LATE_YEARS, UNDERSCORES


def conventions_of_import(number: Any, notes: Sequence[str], where: str) -> tuple[str, ...]:
    """Return the conventions that follow from the format `number` of a data set file, 0 if it has none, and its notes.

    Raises:
        ValueError: The file is from a newer release.
    """
    number = number or RELEASE_0_5
    conventions.check_format(number, f"the import {where}")
    return () if number == FORMAT else conventions_of_rules(number, any(FROM_HDF5 in note for note in notes))


def conventions_of_rules(number: int, is_from_hdf5: bool) -> tuple[str, ...]:
    """Return the conventions that keep the meaning of data which was read by the rules `number`."""
    found: list[str] = [RAW_VALUES] if is_from_hdf5 else []
    if number <= RELEASE_0_4:
        found += BEFORE_SPREADSHEETS
    if number == BEFORE_0_4:
        found.append(UNKNOWN_SPLIT)
    return tuple(found)
