"""Settle a table's decimal mark and its order of day and month from all its rows and columns, or refuse the table."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from typing import Literal

import pyarrow as pa
import pyarrow.compute as pc

from hpcdist.data.labels import CLASSIFICATION
from hpcdist.data.tables.cells import bare_number, detect_format, unit_of
from hpcdist.data.tables.table_columns import ColumnReader, UnclearNotation, kind_of
from hpcdist.data.tables.table_files import ParquetTable, TextTable
from hpcdist.data.tables.table_layout import TableLayout
from hpcdist.data.tables.table_options import DAY_FIRST, MONTH_FIRST, TableOptions

# Forms of cells, with any signs around them.
UNCLEAR = r"^[^\d.,]*[1-9]\d{0,2}[.,]\d{3}([^\d.,]\D*)?$"  # 12.500 or 12,500
PADDED = r"\.\d\d0"
SMALL = r"^[^\d.,]*[1-9]\d{0,2}\D*$"
UNGROUPED = r"^[^\d.,]*[1-9]\d{3,}\D*$"
POINT_SIGNS = "", "%", "$", "\u00a3", "\u00a5", "\u20b9"  # these do not suggest a country with a decimal comma


def settle_decimal_mark(table: TextTable | ParquetTable, numeric: Sequence[int], options: TableOptions) -> None:
    """Search the whole table for the decimal mark, if its first rows do not show one. `numeric` are feature columns.

    Raises:
        UnclearNotation: No cell shows the mark, and a number such as 12.500 depends on it.
    """
    layout, trained = table.layout, options.trained
    if layout.numbers.certain or (trained and trained.signs is None) or not table.may_have_marks():
        return
    if options.lenient and (trained or options.plain):  # the run has stored any mark that this search found
        return
    labels = [bare_number(cell, is_target=True) for cell in table.sample[layout.label]]
    if options.task != CLASSIFICATION and kind_of(labels) == "number":
        numeric = [*numeric, layout.label]
    numeric = [column for column in numeric if column not in table.typed]
    others = set(range(layout.width)) - {layout.label, *layout.features} - table.typed
    unused = (table.sample[column] for column in others)
    shown = detect_format(map(bare_number, chain.from_iterable(each for each in unused if kind_of(each) == "number")))
    examples = defaultdict[int, dict[str, str]](dict)
    lines: dict[int, int] = {}  # of the first unclear cell in each column
    for block in () if shown.certain or not numeric else table.blocks(()):
        marked: list[str] = []
        for column in numeric:
            cells = block.columns[column].unique()
            for form in {UNCLEAR, PADDED, SMALL, UNGROUPED} - examples[column].keys():
                if len(matches := _matching(cells, form)):
                    examples[column][form] = matches[0].as_py()
            if UNCLEAR in examples[column] and column not in lines:
                lines[column] = block.lines[block.columns[column].index(examples[column][UNCLEAR]).as_py()]
            clear = cells.filter(pc.invert(pc.match_substring_regex(cells, UNCLEAR)))
            marked += _matching(clear, r"[.,]\d")[:100].to_pylist()
        if (shown := detect_format(bare_number(cell, is_target=True) for cell in marked)).certain:
            break
    if not shown.certain:
        for column, found in examples.items():
            if _has_two_readings(found, table.separator):
                problem = "no cell shows whether this mark is the decimal mark; give --decimal , or --decimal ."
                layout.refuse(
                    f"{found[UNCLEAR]!r} in {layout.describe(column)}: {problem}", lines[column], UnclearNotation
                )
        return
    layout.numbers = replace(layout.numbers, decimal=shown.decimal, certain=True)
    if shown.decimal == ",":
        layout.notes.append("numbers have a decimal comma (--decimal)")


def _matching(cells: pa.Array, form: str) -> pa.Array:
    return cells.filter(pc.match_substring_regex(cells, form))


def _has_two_readings(examples: dict[str, str], separator: str) -> bool:
    """Return whether a column with these `examples`, by form, depends on a decimal mark that no cell shows."""
    if UNCLEAR not in examples:
        return False
    if "," in examples[UNCLEAR]:
        return True
    if UNGROUPED in examples:
        return False
    # Spreadsheets with a decimal comma write semicolons or tabs, and no format of decimals gives both 950 and 1.250.
    return separator in ";\t" or unit_of(examples[UNCLEAR]) not in POINT_SIGNS or {SMALL, PADDED} <= examples.keys()


def wrongly_ordered(readers: Sequence[ColumnReader]) -> set[int]:
    """Return the columns whose dates show no order, and were read in another order than all the others show."""
    shown = {each.dates.day_first for each in readers if each.dates.is_proven}
    unproven = (each for each in readers if each.dates.example and not each.dates.is_proven)
    return {each.position for each in unproven if shown == {not each.dates.day_first}}


def shown_order(readers: Sequence[ColumnReader], options: TableOptions) -> Literal["", "day-first", "month-first"]:
    """Return the order of day and month that the user gave or that all dates show, or ""."""
    shown = {each.dates.day_first for each in readers if each.dates.is_proven}
    if options.dates:
        shown = {options.dates == DAY_FIRST}
    return "" if len(shown) != 1 else DAY_FIRST if True in shown else MONTH_FIRST


def check_date_order(layout: TableLayout, readers: Sequence[ColumnReader], options: TableOptions) -> None:
    """Raise `UnclearNotation` if dates have two readings, although the user has given no order."""
    remedy = f"give --dates {DAY_FIRST} or --dates {MONTH_FIRST}"
    if options.trained:  # `evaluate` has no such flag
        remedy = f"write dates as 2024-02-01, or import both tables together and {remedy}"
    is_shown = bool(shown_order(readers, options))
    for each in readers:
        what, dates = layout.describe(each.position), each.dates
        if dates.year_first:
            layout.refuse(
                f"{dates.year_first!r} in {what} may start with the year; if it does, write the years with four "
                f"digits, and if not, {remedy}"
            )
        if dates.may_be_later:
            layout.refuse(f"{dates.short_year!r} in {what} may be after 2029; write the years with four digits")
        if dates.example and not (dates.is_proven or is_shown):
            problem = f"no date shows whether {dates.example!r} in {what} starts with the day or the month"
            layout.refuse(f"{problem}; {remedy}", error=UnclearNotation)
