"""A table with two readings is refused with a remedy that works. Evidence anywhere in the import avoids the refusal."""

from pathlib import Path

import msgspec
import numpy as np
import pyarrow.csv
import pytest

from hpcdist.data import importing
from hpcdist.data.sample_source import DataError
from hpcdist.data.source import ALL, blocks_of
from hpcdist.data.tables import dialects, table_files, table_layout
from hpcdist.data.tables.table_options import TableOptions

ROWS = range(60)
DAY = 86_400
MONTHS = [f"01/{1 + row % 12:02}/{2020 + row // 12}" for row in ROWS]
PRICES = [f"{500 + 20 * row:,}".replace(",", ".") for row in ROWS]  # 500 to 1.680; the first rows have no point
THOUSANDS = [f"{12 + row}.500" for row in ROWS]
AMOUNTS = [row * 7 % 31 + 1 for row in ROWS]
FRACTIONS = [row / 8 for row in ROWS]
CLASSES = [row % 2 for row in ROWS]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(dialects, "SAMPLE_LINES", 25)
    monkeypatch.setattr(table_files, "CHARACTERS", 100)


def table(separator=",", header=True, **columns):
    """Return the text of a table. Unless a column is named y or cost, a last one has two classes."""
    if not {"y", "cost"} & columns.keys():
        columns["label"] = CLASSES
    rows = [columns] * header + [*zip(*columns.values(), strict=True)]
    return "".join(separator.join(map(str, row)) + "\n" for row in rows)


def source(text, test=None, **options):
    Path("t.csv").write_text(text, "utf-8")
    Path("test.csv").write_text(test or "", "utf-8")
    return importing.read(Path("t.csv"), test and Path("test.csv"), options=TableOptions(**options))


def arrays(found, part=ALL):
    return [np.concatenate(list(blocks_of(each))) for each in found.parts[part]]


def first(found, part=ALL):
    """Return the values of the first column."""
    return arrays(found, part)[0][:, 0].astype(float) + found.encoding.columns[0].offset


def labels(found):
    y = arrays(found)[1].tolist()
    return [found.names[each] for each in y] if found.names else y


def step(found):
    return np.diff(first(found))[0] / DAY


def rows(found):
    return found.encoding.split.rows


YEAR_FIRST = table(day=[f"24/{1 + row % 3:02}/{1 + row % 25:02}" for row in ROWS])
COUNTED = "0,1,2\n" + table(header=False, a=AMOUNTS, b=AMOUNTS)
YEARS = "town,2020\n" + table(header=False, a=["ab"[each] for each in CLASSES], y=FRACTIONS)
CLASSES_FIRST = table(header=False, a=[row % 3 for row in ROWS], b=AMOUNTS, y=FRACTIONS)
QUANTITY = table(a=FRACTIONS, y=[100 + row % 40 for row in ROWS])
KILOS = [f"{each} kg" for each in AMOUNTS]

# The table, the remedy in the message, the same as options, and a function of the result with its value.
FLAGS = {
    "day first": (table(a=MONTHS), "--dates day-first", {"dates": "day-first"}, step, 31),
    "month first": (table(a=MONTHS), "--dates month-first", {"dates": "month-first"}, step, 1),
    "year first": (YEAR_FIRST, "--dates day-first", {"dates": "day-first"}, step, 396),
    "late thousands": (table(";", a=PRICES), "--decimal ,", {"decimal": ","}, lambda x: first(x)[-1], 1680),
    "thousands and commas": (table(a=PRICES), "--decimal ,", {"decimal": ","}, lambda x: first(x)[-1], 1680),
    "thousands and tabs": (table("\t", a=THOUSANDS), "--decimal .", {"decimal": "."}, lambda x: first(x)[0], 12.5),
    "euros": (table(a=[f"{x} €" for x in THOUSANDS]), "--decimal ,", {"decimal": ","}, lambda x: first(x)[0], 12500),
    "labels with commas": (
        table(";", a=AMOUNTS, y=["1,250", "2,500"] * 30),
        "--decimal ,",
        {"decimal": ","},
        lambda x: labels(x)[:2],
        [1.25, 2.5],
    ),
    "unit": (table(a=KILOS), "--categorical a", {"categorical": ("a",)}, lambda x: len(x.columns), 30),
    "labels with a unit": (
        table(a=FRACTIONS, y=KILOS),
        "--task classification",
        {"task": "classification"},
        labels,
        KILOS,
    ),
    "numbered header": (COUNTED, "--header", {"header": True}, rows, 60),
    "numbered sample": (COUNTED, "--no-header", {"header": False}, rows, 61),
    "year as a name": (YEARS, "--header", {"header": True}, rows, 60),
    "classes first": (CLASSES_FIRST, "--label 0", {"label": "0"}, labels, [0, 1, 2] * 20),
    "target last": (CLASSES_FIRST, "--label 2", {"label": "2"}, labels, FRACTIONS),
    "text in the middle": (
        table(a=AMOUNTS, town=["Ayr", "Ely"] * 30, cost=FRACTIONS),
        "--label cost",
        {"label": "cost"},
        labels,
        FRACTIONS,
    ),
    "text first, and a count last": (
        table(header=False, sex=["M", "F"] * 30, a=FRACTIONS, b=FRACTIONS[::-1], y=[row % 3 for row in ROWS]),
        "--label 3",
        {"label": "3"},
        labels,
        [0, 1, 2] * 20,
    ),
    "named target": (
        table(target=FRACTIONS, a=AMOUNTS, cost=["low", "high"] * 30),
        "--label target",
        {"label": "target"},
        labels,
        FRACTIONS,
    ),
    "quantity": (QUANTITY, "--task regression", {"task": "regression"}, lambda x: labels(x)[:2], [100, 101]),
    "rare classes": (QUANTITY, "--task classification", {"task": "classification"}, lambda x: len(x.names), 40),
    "text among labels": (
        table(a=FRACTIONS, y=[*CLASSES[1:], "ask"]),
        "--task classification",
        {"task": "classification"},
        lambda x: x.names,
        ["0", "1", "ask"],
    ),
}


@pytest.mark.parametrize("kind", FLAGS)
def test_a_refusal_names_a_flag_that_decides(kind):
    text, flag, options, result, value = FLAGS[kind]
    with pytest.raises(DataError, match=flag):
        source(text)
    decided = source(text, **options)
    assert result(decided) == value
    # A resume and an evaluation have only the stored encoding, and a digest that checks the samples.
    again = source(text, trained=decided.encoding, classes=tuple(decided.names), lenient=True)
    np.testing.assert_equal(arrays(again), arrays(decided))


PLAIN = table(a=AMOUNTS, b=["red", "blue"] * 30)

# The text to mend, its replacement, a table that has it, and the message.
EDITS = {
    "late currency": ("£5", "$6", table(a=[*(f"${x}" for x in AMOUNTS[1:]), "£5"]), r"mixes '\$8' and '£5'"),
    "late percent": ("5%", "5", table(a=[*FRACTIONS[1:], "5%"]), "mixes '0.125' and '5%'"),
    "targets": ("€", "$", table(a=AMOUNTS, y=[f"{'$€'[x > 5]}{x}" for x in FRACTIONS]), "convert the cells"),
    "open quote": ('"', "", PLAIN.replace("8,blue,1", '8,blue,"1', 1), "line 3: a quote joins"),
    "two quotes": ('"', "", PLAIN.replace("8,blue,1\n15,red", '8,"blue,1\n15,red"', 1), "line 3: .* up to line 4"),
    "comment": ("#", "", PLAIN.replace("\n15,", "\n#15,", 1), "line 4: .* delete the # or the line"),
    "total": (f"{sum(AMOUNTS)},all,1\n", "", f"{PLAIN}{sum(AMOUNTS)},all,1\n", "total of column 'a'"),
    "total of targets": ("c,221.25\n", "", table(a="ab" * 30, y=FRACTIONS) + "c,221.25\n", "total of column 'y'"),
    "year": ("24/", "2024/", YEAR_FIRST, "four digits"),
}


@pytest.mark.parametrize("kind", EDITS)
def test_a_refusal_names_an_edit_that_mends_the_table(kind):
    old, new, text, message = EDITS[kind]
    with pytest.raises(DataError, match=message):
        source(text)
    assert rows(source(text.replace(old, new))) == 60
    assert source(text, lenient=True)


@pytest.mark.parametrize(
    ("text", "options", "value"),
    [
        (table(a=THOUSANDS), {}, 71.5),
        (table(" ", a=THOUSANDS), {}, 71.5),
        (table(a=[f"${each}" for each in THOUSANDS]), {}, 71.5),
        (table(a=[*AMOUNTS[1:], "29.699"]), {}, 29.699),
        (table(";", a=[*THOUSANDS[1:], "0.125"]), {}, 0.125),
        (table(";", a=[*THOUSANDS[2:], "1234", "1.250"]), {}, 1.25),
        (table(";", a=PRICES, b=[*AMOUNTS[1:], "2,5"]), {}, 1680),
        (table(";", a=PRICES, b=[*AMOUNTS[1:], "2.5"]), {}, 1.68),
        (table(";", a=PRICES, b=["2,5"] * 60), {"drop": ("b",)}, 1680),
        (table(";", a=[*AMOUNTS[1:], "2,5"]), {}, 2.5),
        (table(";", a=AMOUNTS, b=PRICES), {"categorical": ("b",)}, 11),
        (table(a=[*(f"{each}%" for each in AMOUNTS[1:]), 0]), {}, 0),
        (table(a=[*(f"${each}" for each in AMOUNTS[1:]), 5]), {}, 5),
        (table(a=[2**row for row in ROWS]), {}, 2**59),
        (table(a=[*[5, -4] * 29, 1, 30]), {}, 30),
        (table(a=AMOUNTS) + "# saved, by me\n", {}, 11),
        (table(a=AMOUNTS, b=['"one, two,\nthree, four,\nfive, six,\nend"'] * 60), {}, 11),
        (table(a=AMOUNTS, b=[f"{each} Main St" for each in AMOUNTS]), {}, 11),
        (table(rooms=[1, 2, 3] * 20, a=AMOUNTS, cost=FRACTIONS), {}, 3),
        (table(header=False, a=[1, 2, 3] * 20, b=AMOUNTS, y=[-1, 1] * 30), {}, 3),
        (table(a=AMOUNTS, y=[*"23456789JQKA"] * 5), {}, 11),
        (table(a=AMOUNTS, y=[row % 40 for row in ROWS]), {}, 11),
    ],
)
def test_a_table_with_one_reading_needs_no_flag(text, options, value):
    found = source(text, **options)
    assert (rows(found), first(found)[-1]) == (60, np.float32(value))


@pytest.mark.parametrize(("shown", "days"), [("13/01/2024", 31), ("01/13/2024", 1)])
def test_one_date_anywhere_settles_the_order(shown, days):
    dates = [*MONTHS[:-1], shown]
    assert step(source(table(a=dates))) == step(source(table(a=MONTHS, b=dates))) == days
    for training, test in (MONTHS, dates), (dates, MONTHS):
        found = source(table(a=training), table(a=test))
        assert [np.diff(first(found, part))[0] / DAY for part in ("train", "test")] == [days, days]


def test_a_space_between_thousands_settles_the_decimal_mark():
    assert first(source(table(";", a=[f"46 {100 + row},991" for row in range(60)])))[0] == pytest.approx(46100.991)


def test_the_test_table_settles_the_decimal_mark():
    assert first(source(table(";", a=PRICES), table(";", a=[*PRICES[1:], "2,5"])), "train")[-1] == 1680


def test_training_with_iso_dates_does_not_settle_the_order():
    tables = table(a=[f"2024-05-{1 + row % 28:02}" for row in ROWS]), table(a=MONTHS)
    with pytest.raises(DataError, match=r"test\.csv: .* --dates"):
        source(*tables)
    assert np.diff(first(source(*tables, dates="day-first"), "test"))[0] == 31 * DAY


@pytest.mark.parametrize("text", [table(a=MONTHS), table(";", a=THOUSANDS)])
def test_an_encoding_of_an_earlier_release_keeps_its_guesses(text):
    guessed = source(text, lenient=True)
    stored = msgspec.structs.replace(guessed.encoding, dates=None, signs=None)
    np.testing.assert_equal(arrays(source(text, trained=stored)), arrays(guessed))


@pytest.mark.parametrize("column", ["a", "y"])
@pytest.mark.parametrize(
    ("trained", "given", "fits"),
    [("${}", "{} €", False), ("{}%", "{}", False), ("{}", "{}%", False), ("${}", "{}", True), ("{}%", "{} %", True)],
)
def test_another_table_needs_the_unit_of_training(column, trained, given, fits):
    training, test = (
        table(**{"a": FRACTIONS, "y": FRACTIONS, column: [*map(form.format, FRACTIONS)]}) for form in (trained, given)
    )
    if fits:
        assert first(source(training, test), "test").tolist() == FRACTIONS
    else:
        with pytest.raises(DataError, match=f"test.csv: column '{column}' has .* in training"):
            source(training, test)


def test_another_table_needs_the_names_of_training():
    training = table(body_mass=AMOUNTS)
    with pytest.raises(DataError, match="column 'height' where the training table had 'body_mass'; rename"):
        source(training, table(height=AMOUNTS))
    for test in table(BodyMass=AMOUNTS), table(header=False, a=AMOUNTS):
        assert first(source(training, test), "test").tolist() == AMOUNTS


def test_integer_arrays_that_may_be_a_quantity_need_a_task():
    np.savez("t", x=np.ones((60, 2)), y=np.arange(60) ** 2)
    with pytest.raises(DataError, match="--task regression"):
        importing.read(Path("t.npz"))
    assert labels(importing.read(Path("t.npz"), options=TableOptions(task="regression")))[:3] == [0, 1, 4]


def test_pyarrow_gets_few_markers_because_each_column_stores_them(monkeypatch):
    given, read_csv = set(), pyarrow.csv.read_csv

    def recording(*arguments):
        given.update(marker.strip() for marker in arguments[-1].null_values)
        return read_csv(*arguments)

    monkeypatch.setattr(pyarrow.csv, "read_csv", recording)
    x = arrays(source(table(a=AMOUNTS, b=["?", *AMOUNTS[2:], "null"])))[0]
    assert (given, np.flatnonzero(x[:, 2]).tolist()) == ({"", "NA", "?"}, [0, 59])


def test_a_table_that_is_too_wide_for_the_memory_is_refused(monkeypatch):
    monkeypatch.setattr(table_layout, "available_memory", lambda: 40 << 10)
    with pytest.raises(DataError, match="3 columns, which need 48 KiB"):
        source(PLAIN)
