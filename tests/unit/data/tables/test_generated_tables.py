"""Seeded tables from spreadsheets, R and pandas give their values, or a message with the option that decides."""

import pytest
from soak import generated_tables


@pytest.mark.parametrize("seed", [*range(24), 54, 125, 130, 221])
def test_a_table_is_not_misread_in_silence(tmp_path, seed):
    assert "read" in generated_tables.check(seed, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(0, 2000, 250))
def test_many_tables_are_not_misread_in_silence(first):
    assert not generated_tables.main(first, 250)
