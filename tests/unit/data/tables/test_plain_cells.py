"""The short cuts for plain numbers decide as the parser does."""

import random
import re

import pytest

from hpcdist.data.tables import cells, table_columns, table_layout

PLAIN = ["0", "7", "-12", "+3", "0.5", "0.500", "12.500", "1234.500", "1.25", "3,5", "12,500", "1e5", "-2.5E-3"]
OTHERS = [
    "",
    "NA",
    "-",
    ".",
    "1.",
    "1.234.567",
    "1,234.5",
    "$5",
    "(5)",
    "5 %",
    "1_0",
    "true",
    "red",
    "1e",
    "1\n2",
    "2024-01-05",
]


def decisions(column):
    cells.is_number.cache_clear()
    by_cell = [(cells.is_number(cell), cells.bare_number(cell, True), cells.detect_format([cell])) for cell in column]
    return by_cell, cells.detect_format(column), table_columns.kind_of(column), table_layout._is_text(column)


@pytest.mark.parametrize("seed", range(4))
def test_a_column_is_judged_as_without_them(monkeypatch, seed):
    luck = random.Random(seed)
    choices = [luck.sample(PLAIN, luck.randrange(4)) + luck.sample(OTHERS, luck.randrange(3)) for _ in range(100)]
    columns = [luck.choices(texts, k=luck.randint(1, 30)) for texts in choices if texts]
    quick = [*map(decisions, columns)]
    for name in ("_PLAIN", "_PLAIN_LINES", "_SHOWS_POINT"):
        monkeypatch.setattr(cells, name, re.compile("(?!)"))
    assert [*map(decisions, columns)] == quick
