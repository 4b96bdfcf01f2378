"""Tables as people save them are read with the right numbers, or refused with the cause and the flag that helps."""

import csv
import gzip
import io
import random

import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist.data import importing
from hpcdist.data.command import data
from hpcdist.data.source import ALL, blocks_of
from hpcdist.data.tables import dialects, table_files
from hpcdist.data.tables.table_options import TableOptions

BODY = ["5.1,3.5,0", "4.9,3,0", "4.7,3.2,0", "7,3.2,1", "6.4,3.1,1", "6.9,2.8,1"]
X = np.array([row.split(",")[:2] for row in BODY], np.float32)
Y = [0, 0, 0, 1, 1, 1]


def table(head="a,b,label", row="{a},{b},{y}", tail="", comma=False):
    """Return the text of the six samples, each formatted by `row`."""
    cells = [[cell.replace(".", ",") if comma else cell for cell in line.split(",")] for line in BODY]
    rows = [row.format(n=n, m=n + 1, a=a, b=b, y=y, word=("no", "yes")[int(y)]) for n, (a, b, y) in enumerate(cells)]
    return "\n".join(filter(None, [head, *rows, tail])) + "\n"


@pytest.fixture
def read(tmp_path):
    def read(content, name="t.csv", **options):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        source = importing.read(tmp_path / name, options=TableOptions(**options))
        x, y = source.parts[ALL]
        return np.concatenate(list(blocks_of(x))), np.concatenate(list(blocks_of(y))).tolist(), source

    return read


READABLE = {
    "no header": table(""),
    "pandas index": table(",a,b,label", "{n},{a},{b},{y}"),
    "shuffled pandas index": table(",a,b,label", "7{m}1,{a},{b},{y}"),
    "index saved twice": table(",Unnamed: 0,a,b,label", "{n},{n},{a},{b},{y}"),
    "index without header": table("", "{n},{a},{b},{y}"),
    "R row names": table('"","a","b","label"', '"row{m}",{a},{b},{y}'),
    "R write.table": table('"a" "b" "label"', '"{m}" {a} {b} {y}'),
    "id column": table("Id,a,b,label", "{m},{a},{b},{y}"),
    "id as a float": table("id,a,b,label", "{m}.0,{a},{b},{y}"),
    "id in the middle": table("a,customer_id,b,label", "{a},C{n}7,{b},{y}"),
    "id at the end": table("a,b,label,PassengerId", "{a},{b},{y},9{n}"),
    "hash column": table("#,a,b,label", "{m},{a},{b},{y}"),
    "numbered header": table("0,1,label"),
    "numbered header, text labels": table("0,1,kind", "{a},{b},{word}"),
    "all-numbered header": table("0,1,2"),
    "numbered header and index": table(",0,1,2", "{n},{a},{b},{y}"),
    "years as header": table("2024,2025,survived"),
    "label first": table("label,a,b", "{y},{a},{b}"),
    "text label first, no header": table("", "{word},{a},{b}"),
    "spaces after commas": table("a, Class, b", "{a}, {y}, {b}"),
    "semicolons": table("a;b;label", "{a};{b};{y}"),
    "decimal commas": table("a;b;label", "{a};{b};{y}", comma=True),
    "decimal commas, no header": table("", "{a};{b};{y}", comma=True),
    "quoted decimal commas": table(row='"{a}","{b}",{y}', comma=True),
    "tabs": table("a\tb\tlabel", "{a}\t{b}\t{y}"),
    "tildes": table("a~b~label", "{a}~{b}~{y}"),
    "single quotes": table("'a','b','label'", "'{a}','{b}','{y}'"),
    "aligned columns": table("   a     b  label", "{a:>5} {b:>5}  {y}"),
    "numpy.savetxt": table("# a b label", "{a} {b} {y}.000e+00"),
    "comments": table("# exported 2026-01-31\na,b,label", tail="# 6 rows"),
    "commented-out sample": table("a,b,label\n#1.5,2,0"),
    "title rows": table("Measurements,,\nRows,6,\n,,\na,b,label"),
    "separator hint": table("sep=;\na;b;label", "{a};{b};{y}"),
    "units row": table("a,b,label\ncm,cm,"),
    "repeated header": table(tail="a,b,label"),
    "trailing separator": table("a,b,label,", "{a},{b},{y},"),
    "trailing separator in rows only": table(row="{a},{b},{y},"),
    "semicolons, padded with commas": table("a;b;label;,,", "{a};{b};{y};,"),
    "empty first column": table(",a,b,label", ",{a},{b},{y}"),
    "empty rows": table(tail=",,\n\n , ,"),
    "CR": table().replace("\n", "\r"),
    "CRLF and Ctrl-Z": table().replace("\n", "\r\n") + "\x1a",
    "UTF-8 mark": table().encode("utf-8-sig"),
    "UTF-16": table().encode("utf-16"),
    "UTF-16, big-endian": ("\ufeff" + table()).encode("utf-16-be"),
    "gzip": gzip.compress(table().encode()),
}


@pytest.mark.parametrize("kind", READABLE)
def test_the_same_samples_are_read_from_every_form(read, kind):
    x, y, source = read(READABLE[kind], "t.CSV")
    np.testing.assert_array_equal(x, X)
    assert y == Y
    assert not [note for note in source.notes if note.startswith("warning")]


@pytest.mark.parametrize(
    ("text", "options", "first"),
    [
        ("1.234,5;TRUE;0\n2.000;false;1\n", {}, [1234.5, 1]),
        ('"1,234.5",\u22123,0\n"2,000",1,1\n', {}, [1234.5, -3]),
        ("1 234,5;1'000;0\n2;1;1\n", {}, [1234.5, 1000]),
        ("1,234;7;0\n2,500;8;1\n", {"decimal": ","}, [1.234, 7]),
        ("1,234;7;0\n2,500;8;1\n", {"decimal": "."}, [1234, 7]),
        ("1,234;0,500;0\n2,500;8;1\n", {}, [1.234, 0.5]),
        (table("Id,a,b,label", "{m},{a},{b},{y}"), {"keep": ("id",), "drop": ("b",)}, [1, 5.1]),
        (table("x,y,z", "{a},{b},{y}"), {}, [5.1, 3.5]),
        (table("class,b,kind", "{a},{b},{word}"), {"label": "kind"}, [5.1, 3.5]),
        (table(",a,label", "{n},{a},{y}"), {"literal": True}, [0, 5.1]),
        ("0,1,2\n3,4,2\n5,6,1\n", {"header": True}, [3, 4]),
        ("0,1,2\n1.5,4,0\n5,6,1\n", {"header": False}, [0, 1]),
        ("#ff0000,1,2\n#00ff00,3,4\n", {}, [1, 2]),
    ],
)
def test_the_first_sample(read, text, options, first):
    np.testing.assert_array_equal(read(text, **options)[0][0], np.float32(first))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1,234;7;0\n2,500;8;1\n", r"line 1: '1,234' in column 0: .* give --decimal"),
        (table(tail="1,2," + "9" * 30), r"line 8, column 'label': 9+ is not a class"),
        (table("a,b,label\nx,y,1"), r"line 2: 'x' in column 'a'"),
        (table("about 5,3.5,0"), r"line 1: 'about 5' in column 0"),
        (table("1,2"), r"line 1: 2 columns, but the table has 3"),
        (table(tail="1,2,inf"), r"line 8, column 'label': inf is not finite"),
        (table(tail="1,two,0"), r"line 8: 'two' in column 'b': .*--categorical b or --drop b"),
        (table("class,target,a", "{y},{y},{a}"), r"column 'class' and column 'target' are all named like labels"),
        (table(tail="Mean,35,3"), r"line 8: 'Mean' in column 'a'"),
        (table(tail='1,"2,0\n3,4,1'), r"line 8: a quote joins this row and those up to line 9"),
        (gzip.compress(table().encode(), mtime=0)[:-12], r"t\.csv: the gzip data is damaged"),
        (b"PAR1\0\0", r"cannot be read as a Parquet file"),
    ],
)
def test_refusals_name_the_place_and_the_fix(read, text, message):
    with pytest.raises(ValueError, match=message):
        read(text)


@pytest.mark.parametrize(
    ("encoding", "name"),
    [("cp1250", "Łódź"), ("cp1252", "€uro"), ("latin-1", "a\x80é"), ("utf-16-be", "Łódź"), ("shift_jis", "東京")],
)
def test_another_encoding_is_refused_unless_it_is_named(read, encoding, name):
    content = f"a;label\n1;A\n2;{name}\n".encode(encoding)
    with pytest.raises(ValueError, match=r"line [13]: this is not UTF-8 text; .*--encoding"):
        read(content)
    assert read(content, encoding=encoding)[2].names == ["A", name]


def test_what_follows_the_detected_rows_is_not_read_by_guess(read, monkeypatch):
    monkeypatch.setattr(dialects, "SAMPLE_LINES", 5)
    monkeypatch.setattr(dialects.text_files, "CHUNK", 30)
    start = "7;2;0\n3;4;1\n" * 5
    with pytest.raises(ValueError, match=r"line 11: '1,500' in column 0: .*--decimal"):
        read(start + "1,500;2;0\n")
    with pytest.raises(ValueError, match=r"line 11: this is not UTF-8 text; .*--encoding"):
        read((start + "1;2;é\n").encode("cp1252"))
    assert read((start + "1;2;é\n").encode("cp1252"), encoding="cp1252", task="classification")[2].names == [
        "0",
        "1",
        "é",
    ]


def test_rows_without_a_label_are_skipped_unless_a_flag_says_otherwise(read):
    text = table(row="{a},{b},{word}", tail="1,2,NA")
    x, y, source = read(text + "3,4,\n")
    assert (len(x), y) == (6, Y)
    assert "skipped 2 rows without a label (--missing-labels)" in source.notes
    with pytest.raises(ValueError, match="line 8, column 'label': the label is missing; give --missing-labels skip"):
        read(text, missing_labels="refuse")
    assert read(text, missing_labels="class")[2].names == ["NA", "no", "yes"]


def test_na_among_codes_of_two_letters_has_two_readings(read):
    text = table(row="{a},{b},{word}", tail="1,2,NA").replace("yes", "EU").replace("no", "AS")
    with pytest.raises(ValueError, match="may be a missing label, or a code like 'AS', 'EU'; give --missing-labels"):
        read(text)
    assert read(text, missing_labels="skip")[2].names == ["AS", "EU"]
    assert read(text, missing_labels="class")[2].names == ["AS", "EU", "NA"]


@pytest.mark.parametrize(
    ("labels", "names", "warning"),
    [
        (["Caf\u00e9", "Cafe\u0301", "caf\u00e9", "tea"], ["Café", "café", "tea"], "differ only in case"),
        (["cat", "cat.", "dog", "dog"], ["cat", "cat.", "dog"], "spacing or punctuation"),
        (["TRUE", "true", "False", "FALSE"], ["False", "True"], None),
        (["1", "1.0", "-1", "+1"], ["-1", "1"], None),
    ],
)
def test_labels_become_classes(read, labels, names, warning):
    _, _, source = read("a,b,kind\n" + "".join(f"1.5,2,{label}\n" for label in labels))
    warnings = [note for note in source.notes if note.startswith("warning")]
    assert source.names == names
    assert [warning in each for each in warnings] == ([True] if warning else [])


def test_the_command_prints_its_decisions_and_training_repeats_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a\x1b[2J.csv").write_text(table("Report\n;a;b;label", "{n};{a};{b};{y}", comma=True))
    printed = CliRunner().invoke(data, ["import", "a\x1b[2J.csv", "-o", "o\x1b.h5"]).output
    assert printed.splitlines()[3:] == [
        "note: UTF-8 text, separated by semicolons (--encoding, --separator)",
        "note: skipped title or comment lines: 1",
        "note: line 2 is the header (--no-header)",
        "note: left out column 0, which counts the rows (--keep 0)",
        "note: the labels are in column 'label', the last column (--label)",
        "note: numbers have a decimal comma (--decimal)",
    ]
    assert printed.startswith(r"o\x1b.h5")
    assert CliRunner().invoke(data, ["check", "o\x1b.h5"]).output == printed


def random_table(seed):
    """Return a random table in a random dialect as bytes, with its features and its labels."""
    pick, generator = random.Random(seed), np.random.default_rng(seed)
    count, width = pick.randint(8, 200), pick.randint(1, 12)
    separator, decimal = pick.choice(",;\t| :~"), pick.choice(".,")
    kinds = ["fraction", *pick.choices(["fraction", "integer", "boolean", "exponent"], k=width - 1)]
    styles = {"fraction": "{:.2f}", "integer": "{:.0f}", "exponent": "{:.4e}"}
    columns = [
        [
            str(value > 0) if kind == "boolean" else styles[kind].format(value)
            for value in generator.normal(0, 10 ** pick.randint(0, 4), count).tolist()
        ]
        for kind in kinds
    ]
    x = np.array([[{"True": 1, "False": 0}.get(cell, cell) for cell in column] for column in columns], float).T
    names = pick.choice([["0", "1", "2"], ["ash", "elm, red", "émeu"], ["3", "7", "12"]])
    y = generator.permutation(np.arange(count) % 3)
    header, index = pick.random() < 0.7, pick.random() < 0.4
    place = pick.randint(0, width) if header else width
    columns = [[f"f{number}", *(cell.replace(".", decimal) for cell in cells)] for number, cells in enumerate(columns)]
    columns.insert(place, [pick.choice(["label", "Class", "target"]), *(names[each] for each in y)])
    if index:
        columns.insert(0, [pick.choice(["id", "Index"] + [""] * (separator != " ")), *map(str, range(count))])
    end = pick.choice(["\n", "\r\n", "\r"])
    text = io.StringIO(newline="")
    text.write(pick.choice(["", f"# seed {seed}{end}", f"Results{end}{end}"]))
    quoting = pick.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    writer = csv.writer(text, delimiter=separator, lineterminator=end, quoting=quoting)
    writer.writerows(list(zip(*columns, strict=True))[not header :])
    raw = (text.getvalue() + end * pick.randint(0, 2)).encode(pick.choice(["utf-8", "utf-8-sig", "utf-16"]))
    return gzip.compress(raw) if pick.random() < 0.2 else raw, x.astype(np.float32), y.tolist()


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(60), pytest.param(range(60, 5000), marks=pytest.mark.soak)])
@pytest.mark.limit(1200)
def test_random_tables_in_random_dialects_are_read_back(read, monkeypatch, seeds):
    monkeypatch.setattr(table_files, "CHARACTERS", 2000)  # several blocks per table
    wrong = {}
    for seed in seeds:
        raw, x, y = random_table(seed)
        try:
            found, classes, _ = read(raw)
            if not (np.array_equal(found, x) and classes == y):
                wrong[seed] = "misread"
        except ValueError as error:
            wrong[seed] = str(error)
    assert wrong == {}


def test_rows_that_start_with_a_spreadsheet_error_are_samples(read):
    x, y, source = read(table(tail="#N/A,2.5,1"))
    assert y == [*Y, 1]
    assert dict(zip(source.columns, x.T, strict=True))["b"][-1] == 2.5


def test_a_row_of_totals_is_skipped_and_reported(read):
    x, y, source = read(table(tail="Total,35,3"))
    assert (x.tolist(), y) == (X.tolist(), Y)
    assert any("line 8" in note and "total" in note for note in source.notes)


@pytest.mark.parametrize(
    ("cells", "values"),
    [(["1.250 €", "950 €", "12,50 €"], [1250, 950, 12.5]), ([" $-   ", " ($3.50)", " $12.00 "], [0, -3.5, 12])],
)
def test_amounts_are_read_alike_as_features_and_as_targets(read, cells, values):
    x, y, _ = read("cost;price\n" + "".join(f"{cell};{cell}\n" for cell in cells * 4), task="regression")
    assert x[:3, 0].tolist() == y[:3] == values


def test_an_underscore_does_not_join_digits(read):
    *_, source = read("version,label\n" + "1_10,0\n11_0,1\n" * 4)
    assert sorted(source.encoding.columns[0].categories) == ["11_0", "1_10"]


def test_a_year_of_two_digits_is_read_as_spreadsheets_do(read):
    x, _, source = read("born,label\n" + "1/13/62,0\n1/13/71,1\n" * 4)
    assert (x[1, 0] - x[0, 0]) / 86_400 == pytest.approx(9 * 365.25, abs=1)
    assert any("'1/13/62'" in note and "four digits" in note for note in source.notes)


def test_short_years_on_both_sides_of_2030_are_refused_unless_they_fill_the_century(read):
    def table(years):
        return "day,label\n" + "".join(f"1/13/{year % 100:02},{year % 2}\n" for year in years)

    with pytest.raises(ValueError, match="'1/13/30' in column 'day' may be after 2029"):
        read(table([*range(2027, 2034)] * 4))
    assert np.ptp(read(table(range(1930, 2027)))[0][:, 0]) / 86_400 == pytest.approx(96 * 365.25, abs=1)


def test_stray_quotes_between_tabs_swallow_no_rows(read):
    rows = [f"{n / 2}\tkind{n % 3}\t{n % 2}\n" for n in range(60)]
    rows[5] = '2.5\t"kind\t1\n'
    rows[40] = '20\tkind"\t0\n'
    assert read("size\tkind\tlabel\n" + "".join(rows))[1] == [0, 1] * 30


def test_a_header_without_spaces_shows_that_spaces_separate_nothing(read):
    *_, source = read("a,weight\n" + "".join(f"{n * 7 % 5},{100 + n % 2} kg\n" for n in range(60)), label="weight")
    assert list(source.names) == ["100 kg", "101 kg"]


def test_a_folder_whose_log_decides_on_its_parts_is_refused(tmp_path):
    (tmp_path / "_delta_log").mkdir()
    with pytest.raises(ValueError, match="a table of Delta Lake"):
        importing.read(tmp_path)
