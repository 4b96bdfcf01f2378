"""Text, gaps, dates, large offsets and real-valued targets in tables become the right numbers."""

import csv
import io
import json
import random
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import h5py
import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
from support.commands import cli_output

from hpcdist.data import importing, source
from hpcdist.data.command import data
from hpcdist.data.encoding import Encoding
from hpcdist.data.source import ALL, blocks_of
from hpcdist.data.tables import dialects, table_columns, table_files
from hpcdist.data.tables.table_options import TableOptions

N = 50
TESTED = np.isin(np.arange(N), np.random.default_rng(1).permutation(N)[:10])
ROWS = range(N)
V = [row * 7 % 11 + 0.5 for row in ROWS]
LABEL = [row % 2 for row in ROWS]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(table_files, "CHARACTERS", 300)  # several blocks per table


def write(columns, header=True, **dialect):
    with open("t.csv", "w", newline="") as file:
        csv.writer(file, **dialect).writerows([columns] * header + list(zip(*columns.values(), strict=True)))


def read(name="t.csv", **options):
    """Return the features by name (or number), the labels, and the source."""
    found = importing.read(Path(name), options=TableOptions(**options))
    x, y = (np.concatenate(list(blocks_of(each))) for each in found.parts[ALL])
    return dict(zip(found.columns or range(x.shape[1]), x.T.tolist(), strict=True)), y.tolist(), found


def features_of(cells, **options):
    write({"v": V, "c": cells, "label": LABEL})
    features, _, found = read(**options)
    assert features.pop("v") == V
    return features, "\n".join(found.notes)


def call(line, code=0):
    return cli_output(data, *line.split(), code=code)


# --- text ---


def test_each_category_of_the_training_rows_gets_a_feature():
    cells = ["green" if TESTED[row] else ("red", " blue", "NA", "")[row % 4] for row in ROWS]
    features, notes = features_of(cells)
    assert features == {
        "c=blue": [cell == " blue" for cell in cells],
        "c=red": [cell == "red" for cell in cells],
        "c missing": [cell in ("NA", "") for cell in cells],
    }
    assert "column 'c' has categories, each with its own 0/1 feature: 'blue', 'red'" in notes


def test_names_are_left_out_but_their_absence_is_a_feature():
    cells = [f"seat {row}, aisle" if row % 5 else "" for row in ROWS]
    features, notes = features_of(cells)
    assert features == {"c missing": [not cell for cell in cells]}
    assert "as names and identifiers do (--keep c)" in notes
    assert "c=seat 1, aisle" in features_of(cells, keep=("c",))[0]


@pytest.mark.parametrize("limit", ["MAX_CATEGORIES", "MAX_TEXTS"])
def test_only_the_frequent_ones_of_many_categories_get_a_feature(monkeypatch, limit):
    monkeypatch.setattr(table_columns, limit, 2)
    cells = [f"rare{row}" if row % 10 == 9 else "ab"[row % 2] for row in ROWS]
    features, notes = features_of(cells)
    assert features == {f"c={text}": [cell == text for cell in cells] for text in "ab"}
    assert "the 2 most frequent" in notes


@pytest.mark.parametrize(
    ("texts", "options", "names"),
    [
        (["0", "1", "2", "3+"], {}, ["c=0", "c=1", "c=2", "c=3+"]),
        (["7", "10"], {"categorical": ("c",)}, ["c=10", "c=7"]),
        (["Caf\u00e9", "Cafe\u0301", "None"], {}, ["c=Caf\u00e9", "c=None"]),
        (["same"], {}, []),
        ([""], {}, []),
    ],
)
def test_which_columns_are_categories(texts, options, names):
    assert list(features_of([texts[row % len(texts)] for row in ROWS], **options)[0]) == names


def test_numbers_with_a_unit():
    assert features_of([f"-${row},000.50" for row in range(1, N + 1)])[0]["c"][:2] == [-1000.5, -2000.5]
    assert features_of([f"{row} %" for row in ROWS])[0] == {"c": list(ROWS)}


def test_a_column_that_starts_empty_gets_its_kind_from_its_first_values(monkeypatch):
    monkeypatch.setattr(dialects, "SAMPLE_LINES", 10)
    assert list(features_of([""] * 30 + ["a", "b"] * 10)[0]) == ["c=a", "c=b", "c missing"]
    assert features_of([""] * 30 + ["2"] * 20)[0]["c"] == [2] * N


@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize("texts", [("red", "blue"), ("12 Long Road", "7 Old Lane"), ("#1001", "#1002")])
def test_a_table_without_numbers(header, delimiter, texts):
    kinds = [("yes", "no")[each] for each in LABEL]
    write(
        {"a": [texts[row // 7 % 2] for row in ROWS], "b": ["xyz"[row % 3] for row in ROWS], "kind": kinds},
        header,
        delimiter=delimiter,
    )
    features, y, found = read()
    assert (len(features), [found.names[each] for each in y]) == (5, kinds)


def test_spaces_after_commas_and_a_first_row_without_numbers():
    rows = [f"{30 + row}, {('Private', 'State')[row % 2]}, {row % 3}, {('<=5', '>5')[row % 2]}" for row in ROWS]
    Path("t.csv").write_text("\n".join(["?, State, ?, >5", *rows]))
    features, y, _ = read()
    assert (y, features[0][1:], len(features)) == ([1, *LABEL], [30 + row for row in ROWS], 6)


def test_numbered_names_above_row_names_are_a_header():
    write({"": [f"r{row}" for row in ROWS], "1990": V, "2000": LABEL})
    assert read()[:2] == ({"1990": V}, LABEL)


# --- missing values and offsets ---


@pytest.mark.parametrize("marker", ["", "NA", " ?", "nan", "-", "nUlL"])
def test_gaps_get_the_mean_of_the_training_rows_and_a_flag(marker):
    values = np.where(TESTED, 1000, np.arange(N))
    missing = np.arange(N) % 4 == 0
    features, notes = features_of([marker if gap else value for value, gap in zip(values, missing, strict=True)])
    mean = values[~TESTED & ~missing].mean()
    assert features == {"c": np.float32(np.where(missing, mean, values)).tolist(), "c missing": missing.tolist()}
    assert f"they get the mean {mean:.6g}" in notes


def test_gaps_in_the_test_rows_alone_add_no_feature():
    features, notes = features_of(["" if tested else 3 for tested in TESTED])
    assert features == {"c": [3] * N}
    assert "column 'c' is missing in 10 test rows" in notes


def test_the_statistics_follow_the_flags_of_the_split():
    tested = np.isin(np.arange(N), np.random.default_rng(5).permutation(N)[:25])
    write({"v": V, "c": np.where(tested, 1000, 3), "label": LABEL})
    call("import t.csv -o t.h5 --test 0.5 --seed 5")
    with h5py.File("t.h5") as file:
        assert json.loads(file.attrs["table_encoding"])["columns"][1]["fill"] == 3
        assert set(file["test/x"][:, 1]) == {1000}


@pytest.mark.parametrize(("start", "step"), [(1_700_000_000, 1), (1_700_000_000, 60_001), (-5_000_000, 1 / 1024)])
def test_large_offsets_keep_their_differences(start, step):
    features, notes = features_of([start + step * row for row in ROWS])
    assert np.diff(features["c"]).tolist() == [step] * (N - 1)
    assert "from column 'c', so that float32 keeps its differences" in notes


@pytest.mark.parametrize(("start", "step"), [(1990, 1), (40.7, 0.01), (1e9, 1e8), (0.1, 0)])
def test_values_that_float32_holds_well_are_not_shifted(start, step):
    values = [start + step * row for row in ROWS]
    assert features_of(values)[0] == {"c": np.float32(values).tolist()}


# --- dates ---

MOMENTS = [datetime(2023, 1, 1, tzinfo=UTC) + timedelta(days=row * 10, minutes=37 * row) for row in ROWS]


@pytest.mark.parametrize(
    "form",
    [
        "%Y-%m-%d %H:%M:%S",
        "%Y-%m-%dT%H:%M:%S.000Z",
        "%Y-%m-%dT%H:%M:%S.000000000+00:00",
        "%Y/%m/%d %H:%M",
        "%d.%m.%Y %H:%M",
        "%d/%m/%Y %H:%M",
        "%m/%d/%y %I:%M %p",
        "%b %d, %Y %H:%M",
        "%d-%B-%Y %H:%M:%S",
    ],
)
def test_dates_become_elapsed_time_and_phases(form):
    features, notes = features_of([moment.strftime(form) for moment in MOMENTS])
    seconds = np.array([moment.timestamp() for moment in MOMENTS])
    expected = {"c": seconds - seconds[~TESTED].min()}
    for name, days in {"day": 1, "week": 7, "year": 365.2425}.items():
        phase = 2 * np.pi * seconds / (days * 86400)
        expected |= {f"c sin({name})": np.sin(phase), f"c cos({name})": np.cos(phase)}
    assert list(features) == list(expected)
    np.testing.assert_allclose(list(features.values()), list(expected.values()), rtol=1e-7, atol=1e-6)
    assert "warning" not in notes


def test_the_order_of_day_and_month_is_proven_or_given():
    cells = [f"{1 + row % 2:02}/03/2024" for row in ROWS]
    assert features_of(cells, dates="month-first")[0]["c"][:2] == [0, 31 * 86400]
    for features, notes in (features_of(cells, dates="day-first"), features_of([*cells[:-1], "13/03/2024"])):
        assert features["c"][:2] == [0, 86400]
        assert "warning" not in notes


@pytest.mark.parametrize(
    ("last", "message"), [("25/03/2024", "read with the month first, but this one cannot be"), ("soon", "not a date")]
)
def test_a_cell_that_contradicts_the_other_dates_is_refused(last, message):
    with pytest.raises(ValueError, match=f"line 51: '{last}' in column 'c': .*{message}"):
        features_of(["03/25/2024"] * (N - 1) + [last])


def test_a_time_of_day_and_a_missing_date():
    features, _ = features_of(["" if row == 7 else f"{6 + row % 3}:30" for row in ROWS])
    assert (features["c"][:3], features["c missing"][7]) == ([0, 3600, 7200], 1)


# --- labels ---


@pytest.mark.parametrize("text", [[moment.date() for moment in MOMENTS], [f"item {row}b" for row in ROWS]])
@pytest.mark.parametrize("order", ["tvo", "vot"])
def test_dates_and_names_are_not_taken_for_labels(text, order):
    write({name: {"t": text, "v": V, "o": LABEL}[name] for name in order})
    assert read()[1] == LABEL


@pytest.mark.parametrize(
    ("name", "values", "options", "is_regression"),
    [
        ("price", [1e9 + row / 4 for row in ROWS], {}, True),
        ("price", [row % 3 / 2 for row in ROWS], {}, True),
        ("price", [2000 + 25 * row for row in ROWS], {}, True),
        ("price", LABEL, {"task": "regression"}, True),
        ("price", [row % 3 / 2 for row in ROWS], {"task": "classification"}, False),
        ("price", [2000 + 25 * (row % 5) for row in ROWS], {}, False),
        ("class", [2000 + 25 * row for row in ROWS], {}, False),
    ],
)
def test_the_task_follows_from_the_labels(name, values, options, is_regression):
    write({"v": V, name: values})
    _, y, found = read(**options)
    assert (y if is_regression else [float(found.names[each]) for each in y]) == values
    assert found.encoding.label.task == ("regression" if is_regression else "classification")


def test_many_integer_classes_stay_classes():
    labels = [row * 7 % 300 for row in range(3000)]
    write({"v": [0.5] * 3000, "kind": labels})
    assert read()[1] == labels


def test_targets_may_be_missing_but_not_text():
    prices = [row + 0.25 for row in ROWS]
    write({"v": V, "price": ["NA", *prices[1:]]})
    assert read()[:2] == ({"v": V[1:]}, prices[1:])
    write({"v": V, "price": [*prices[1:], "ask"]})
    with pytest.raises(ValueError, match="line 51: 'ask' in column 'price': this is not a number"):
        read()


# --- files ---


def test_repeated_flags_add_up():
    write({"a": V, "b": V, "c": V, "d": V, "label": LABEL})
    call("import t.csv -o t.h5 --drop a --drop b,d")
    with h5py.File("t.h5") as file:
        assert list(file.attrs["columns"]) == ["c"]


@pytest.mark.parametrize(("cells", "label"), [(V, LABEL), (V, V), (["a", "b"] * 25, LABEL)])
def test_an_import_has_format_2(cells, label):
    write({"c": cells, "label": label})
    call("import t.csv -o t.h5")
    with h5py.File("t.h5") as file:
        assert file.attrs.get("hpcdist_format") == 2


@pytest.mark.parametrize("change", [{"width": 1}, {"mean": [1.0]}, {"code": "x"}, {"columns": [{"name": "v"}]}])
def test_a_damaged_encoding_is_refused(change):
    write({"v": V, "label": LABEL})
    stored = read()[2].encoding.to_json()
    assert Encoding.from_json(stored, "here").to_json() == stored
    with pytest.raises(ValueError, match=r"^here"):
        Encoding.from_json(stored | change, "here")


def test_parquet_gives_the_samples_of_the_same_csv_table():
    columns = {
        "v": V,
        "count": [None if row % 7 == 0 else row % 9 for row in ROWS],
        "cost": [Decimal(row % 9) / 4 for row in ROWS],
        "wet": [row % 3 == 0 for row in ROWS],
        "colour": [("red", "blue", None)[row % 3] for row in ROWS],
        "when": MOMENTS,
        "day": [date(2024, 1, 1 + row % 9) for row in ROWS],
        "label": [None, *LABEL[1:]],
    }
    write(columns)
    extra = {"colour": pa.array(columns["colour"]).dictionary_encode(), "__index_level_0__": list(ROWS)}
    pyarrow.parquet.write_table(pa.table(columns | extra), "t.parquet", row_group_size=20)
    assert read("t.parquet")[:2] == read()[:2]
    pyarrow.parquet.write_table(pa.table({"tags": [[1]] * N} | columns), "t.parquet")
    assert "column 'tags' holds list" in call("import t.parquet -o t.h5", code=1)
    assert read("t.parquet", drop=("tags",))[:2] == read()[:2]


def test_pyarrow_is_imported_only_for_tables():
    code = "import sys, hpcdist.data.command; sys.exit('pyarrow' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


@pytest.mark.parametrize("rows", [5, 255, 256, 70_000])
def test_the_test_rows_are_those_of_earlier_releases(rows):
    expected = np.sort(np.random.default_rng(1).permutation(rows)[: round(0.2 * rows)])
    np.testing.assert_array_equal(np.flatnonzero(source.tested_rows(rows, 0.2, 1)), expected)


def untidy_table(seed):
    """Return a table with quotes, line breaks in cells, comments, empty rows and sometimes an invalid row."""
    pick = random.Random(seed)
    separator = pick.choice(",;\t ")
    texts = pick.sample(["a", "b c", 'say "x"', "two\nlines", "5'10", "é,;", "", "#1"], 4)
    lines = []
    for row in range(120):
        cells = [
            pick.choice(["1.5", "-0", "NA", "1e3", "+2"]),
            pick.choice(texts),
            pick.choice(["3", "4", "true"]),
            row % 3,
        ]
        line = io.StringIO()
        csv.writer(line, delimiter=separator, lineterminator="\n").writerow(cells)
        odd = [
            "# note",
            "",
            "#1 x,2,3,4",
            ",,,",
            "v,c,w,label",
            '1, "a",3,0',
            '1,a"b,3,0',
            "1,a,3,0,",
            "1,a,3,",
            "\ufeff1,a,3,0",
        ]
        odd += ["1,a", "x,a,3,0", "#1,2,3,4"] * (seed % 5 == 0)
        lines += [
            line.getvalue(),
            *[pick.choice(odd).replace(",", separator) + "\n"] * (row > 20 and pick.random() < 0.08),
        ]
    return separator.join(["v", "c", "w", "label\n"]) + "".join(lines), separator


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 600), marks=pytest.mark.soak)])
def test_pyarrow_and_the_csv_module_read_the_same_rows(monkeypatch, seeds):
    def outcome(separator):
        try:
            return read(separator=separator)[:2]
        except ValueError as error:
            return str(error).partition(",")[0]  # which of two invalid rows is reported depends on the blocks

    results = []
    for seed in seeds:
        text, separator = untidy_table(seed)
        Path("t.csv").write_text(text)
        results.append(outcome(separator))
        with monkeypatch.context() as reference:
            reference.setattr(table_files.TextTable, "_parse", lambda *arguments: None)
            reference.setattr(table_files, "CHARACTERS", 1 << 20)
            assert outcome(separator) == results[-1], seed
    assert sum(isinstance(each, tuple) for each in results) > len(results) / 2
