"""The numbered rule sets by which the releases read tables and arrays.

A released rule set never changes, because stored models depend on it. A correction needs a new one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from hpcdist.compat.formats import refuse_newer

KEY = "reading_rules"  # under which settings, checkpoints, decision logs and imported arrays record the number
# Phrases by which the stored notes of an import record how it has read an HDF5 source. They never change.
FROM_HDF5 = "(--samples, --label)"
MARKED = "_FillValue, missing_value or the valid range"
UNPACKED = "with its scale_factor and add_offset"
LEFT_PACKED = "without its scale_factor and add_offset"
UNSIGNED = "according to _Unsigned"


@dataclass(frozen=True)
class ReadingRules:
    """What a reader recognises.

    Attributes:
        number: Identifies the rule set in stored files.
        encodes: Features may be text, dates or missing, and integer labels may be a quantity.
        spreadsheet_layout: Rows of totals, error cells, stray quotes and a data frame's index are recognised.
        spreadsheet_values: The years 30 to 68 are before 2000, ($5) is a number, and 1_10 is none.
        label_frequencies: Evenly filled integers are classes, and signs such as % do not make labels classes.
        amounts: A last column of prices is the label, and (5) among other numbers is -5.
        checks_totals: Repeated rows that start with a word such as Total are samples, unless they hold sums.
        year_headers: A first row of names and years is the header.
        units: Parquet durations get one unit for each column, and NetCDF's packed and missing values are decoded.
            Its coordinates are not taken for samples or labels.
    """

    number: int
    encodes: bool = False
    spreadsheet_layout: bool = False
    spreadsheet_values: bool = False
    label_frequencies: bool = False
    amounts: bool = False
    checks_totals: bool = False
    year_headers: bool = False
    units: bool = False

    def for_other_table(self) -> ReadingRules:
        """Return the rules for a table that is new to a model: values are read as in training, and rows as today."""
        return replace(CURRENT, number=self.number, spreadsheet_values=self.spreadsheet_values)


PLAIN = ReadingRules(1)
RELEASE_0_4 = replace(PLAIN, number=2, encodes=True)
RELEASE_0_5 = replace(RELEASE_0_4, number=3, spreadsheet_layout=True, spreadsheet_values=True, label_frequencies=True)
CURRENT = replace(RELEASE_0_5, number=4, amounts=True, checks_totals=True, year_headers=True, units=True)
RULE_SETS = {rules.number: rules for rules in (PLAIN, RELEASE_0_4, RELEASE_0_5, CURRENT)}
# A release that recorded no number is known by a setting that it introduced. The newest comes first.
INTRODUCED = {"task": RELEASE_0_5, "label": RELEASE_0_4}


def numbered(number: Any, where: str) -> ReadingRules:
    """Return the rule set whose `number` is stored in `where`, or raise `ValueError` if there is none."""
    if not isinstance(number, int) or number < 1:
        raise ValueError(f"{where} has the reading rules {number!r}, but they are numbered from 1")
    refuse_newer(number, CURRENT.number, f"the set of reading rules of {where}")
    return RULE_SETS[number]


def of_run(number: int | None, settings: Mapping[str, Any]) -> ReadingRules:
    """Return the rules of a stored run: those with its recorded `number`, or of the release that wrote `settings`."""
    if number:
        return numbered(number, "the stored run")
    return next((rules for name, rules in INTRODUCED.items() if name in settings), PLAIN)
