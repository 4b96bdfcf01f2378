"""The conventions: exceptions to the usual reading of a source, which a model needs if its training data had them.

No flag sets one. `hpcdist.data.migration` finds them for stored files, and a run records them in its checkpoints.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpcdist.util.formats import refuse_newer

KEY = "conventions"  # under which a checkpoint's description of its data and an imported file list them
LATE_YEARS = "late_years"  # the two-digit years 30 to 68 are after 2000
UNDERSCORES = "underscores"  # 1_10 is the number 110
TOTALS_AS_SAMPLES = "totals_as_samples"  # a row of the training table that starts with a word such as Total is a sample
UNKNOWN_SPLIT = "unknown_split"  # the training table cannot be recognised, so every table is split before an evaluation
RAW_VALUES = "raw_values"  # NetCDF's packed and missing values are used as they are stored

# The format number of these descriptions, and its key in them and in the JSON of a table's encoding.
FORMAT = 4
FORMAT_KEY = "reading_rules"
ENCODING_FORMAT_KEY = "rules"
BEFORE_0_4, RELEASE_0_4, RELEASE_0_5 = 1, 2, 3  # the earlier formats
BEFORE_SPREADSHEETS = LATE_YEARS, UNDERSCORES

# Phrases by which the stored notes of an import record how it has read its source. They never change.
FROM_HDF5 = "(--samples, --label)"
MARKED = "_FillValue, missing_value or the valid range"
UNPACKED = "with its scale_factor and add_offset"
LEFT_PACKED = "without its scale_factor and add_offset"
UNSIGNED = "according to _Unsigned"
NO_VALIDATION = "warning: the validation set is not used"


def check_format(number: Any, where: str) -> None:
    """Raise `ValueError` unless `number`, which is stored in `where`, is a format number that can be read."""
    if not isinstance(number, int) or number < 1:
        raise ValueError(f"{where} has the format {number!r}, but formats are numbered from 1")
    refuse_newer(number, FORMAT, where)


def conventions_of_import(number: Any, notes: Sequence[str], where: str) -> tuple[str, ...]:
    """Return the conventions that follow from the format `number` of a data set file, 0 if it has none, and its notes.

    Raises:
        ValueError: The file is from a newer release.
    """
    number = number or RELEASE_0_5
    check_format(number, f"the import {where}")
    return () if number == FORMAT else conventions_of_rules(number, any(FROM_HDF5 in note for note in notes))


def conventions_of_rules(number: int, is_from_hdf5: bool) -> tuple[str, ...]:
    """Return the conventions that keep the meaning of data which was read by the rules `number`."""
    found: list[str] = [RAW_VALUES] if is_from_hdf5 else []
    if number <= RELEASE_0_4:
        found += BEFORE_SPREADSHEETS
    if number == BEFORE_0_4:
        found.append(UNKNOWN_SPLIT)
    return tuple(found)
