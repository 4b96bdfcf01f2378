"""Users' text stays text in error messages and CSV cells."""

import csv

import click
import pytest
from click.testing import CliRunner

from hpcdist.util.atomic_files import write_csv
from hpcdist.util.parameters import reported
from hpcdist.util.text_files import printable_lines


@pytest.mark.parametrize(
    ("error", "line", "status"),
    [
        (OSError("a\nb\x1b[2J"), r"Error: a\nb\x1b[2J", 1),
        (ValueError("x[/b]\r"), r"Error: x[/b]\r", 2),
        (click.ClickException("a\nb"), r"Error: a\nb", 1),
        (MemoryError(), "Error: out of memory; use a smaller input or allow more memory", 1),
    ],
)
def test_a_reported_error_is_one_printable_line(error, line, status):
    @click.command()
    @reported(OSError)
    def command():
        raise error

    result = CliRunner().invoke(command)
    assert (result.output, result.exit_code) == (f"{line}\n", status)


@pytest.mark.parametrize(
    ("value", "cell"),
    [
        *((text, f"'{text}") for text in ("=1+1", "+a", "-a", "@SUM(A1)", " =1", "\t1")),
        ("a\r=1", "a\n=1"),
        ("a=b", "a=b"),
        (-1.5, "-1.5"),
        (-2, "-2"),
    ],
)
def test_text_in_a_csv_cell_is_no_formula_and_numbers_stay_numbers(tmp_path, value, cell):
    write_csv(tmp_path / "a.csv", ["x"], [{"x": value}])
    with open(tmp_path / "a.csv", newline="") as file:
        assert [*csv.reader(file)] == [["x"], [cell]]


@pytest.mark.parametrize("kind", [OSError, ValueError, click.ClickException])
def test_a_message_of_several_lines_keeps_them_and_escapes_each(kind):
    @click.command()
    @reported(OSError)
    def failing():
        raise kind(printable_lines("a\nb:", printable_lines("c\x1b[2J", "d")))

    assert CliRunner().invoke(failing).output.splitlines() == [r"Error: a\nb:", r"c\x1b[2J", "d"]
