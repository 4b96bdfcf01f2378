"""Write seeded tables with known values as spreadsheets, R and pandas do, and compare what the import reads.

An import must give the values, or an error that names the deciding option. With that option it must give
the values.

    PYTHONPATH=tests python -m soak.generated_tables FIRST COUNT
"""

import csv
import json
import random
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet

from hpcdist.data import importing
from hpcdist.data.sample_source import DataError
from hpcdist.data.source import ALL, blocks_of
from hpcdist.data.tables.table_options import TableOptions


class Locale(NamedTuple):
    decimal: str
    group: str
    separator: str
    date: str
    money: str
    error: str


LOCALES = {
    "en_US": Locale(".", ",", ",", "{0.month}/{0.day}/{0.year}", "${}", "#N/A"),
    "en_US short": Locale(".", ",", ",", "{0.month}/{0.day}/{0:%y}", "${}", "#DIV/0!"),
    "en_GB": Locale(".", ",", ",", "{0:%d/%m/%Y}", "£{}", "#VALUE!"),
    "de_DE": Locale(",", ".", ";", "{0:%d.%m.%Y}", "{} €", "#NV"),
    "de_CH": Locale(".", "\u2019", ";", "{0:%d.%m.%Y}", "{}", "#WERT!"),
    "fr_FR": Locale(",", "\u00a0", ";", "{0:%d/%m/%Y}", "{}\u00a0€", "#N/A"),
    "nl_NL": Locale(",", ".", ";", "{0.day}-{0.month}-{0.year}", "€ {}", "#DIV/0!"),
    "ja_JP": Locale(".", ",", ",", "{0:%Y/%m/%d}", "¥{}", "#N/A"),
}
WORDS = "north", "Zürich", "a, b", 'the "big" one', "x;y", "#1", "it's", "new town"
NAMES = "size", "weight (kg)", "Größe", "sold on", "amount", "rate", "kind", "q1"
STYLES = "general", "fixed", "grouped", "money", "accounts", "percent", "scientific"


@dataclass
class Column:
    """Known values; None is missing. `style` and `digits` give a spreadsheet's number format."""

    name: str
    kind: str
    values: list
    style: str = "general"
    digits: int = 0


def draw_column(luck, name, kind, rows, gaps):
    if kind == "date":
        first, days = datetime(luck.randrange(1935, 2024), luck.randrange(1, 13), 1), luck.choice([12, 300, 2000])
        column = Column(name, kind, [first + timedelta(luck.randrange(days)) for _ in range(rows)])
    elif kind == "category":
        column = Column(name, kind, luck.choices(luck.sample(WORDS, 3), k=rows))
    else:
        digits, top = luck.choice([0, 0, 1, 2, 2, 3]), 10 ** luck.randrange(2, 8)
        low = luck.choice([0, top / 10, -top])
        values = [round(luck.uniform(low, top), digits) + 0.0 for _ in range(rows)]
        column = Column(name, kind, values, luck.choice(STYLES), digits)
    column.values = [None if luck.random() < gaps else value for value in column.values]
    return column


def spreadsheet_cell(value, column, locale, missing):
    if value is None:
        return "" if column.kind == "category" else missing
    if column.kind != "number":
        return locale.date.format(value) if column.kind == "date" else value
    fixed = f".{column.digits}f"
    form = {"general": ".15g", "scientific": ".10E", "fixed": fixed, "percent": fixed}.get(column.style, "," + fixed)
    text = format(abs(value), form).translate(str.maketrans(".,", locale.decimal + locale.group))
    if column.style in ("money", "accounts"):
        text = locale.money.format(text)
    if column.style == "accounts" and locale.money == "${}":
        return " $-   " if not value else f" ({text})" if value < 0 else f" {text} "
    return "-" * (value < 0) + text + "%" * (column.style == "percent")


def write_spreadsheet(path, columns, locale, luck):
    """Write as a spreadsheet does, and return the text encoding."""
    encoding = luck.choice(["utf-8", "utf-8-sig", "cp1252", "utf-16"])
    missing = luck.choice(["", locale.error])
    rows = [*zip(*([spreadsheet_cell(v, each, locale, missing) for v in each.values] for each in columns), strict=True)]
    if luck.random() < 0.2:
        sums = (
            spreadsheet_cell(round(sum(filter(None, each.values)), 3), each, locale, "")
            if each.kind == "number"
            else ""
            for each in columns[1:]
        )
        rows.append(("Total", *sums))
    with open(path, "w", newline="", encoding=encoding) as file:
        writer = csv.writer(file, delimiter="\t" if encoding == "utf-16" else locale.separator)
        writer.writerows([[each.name for each in columns], *rows])
    return encoding


def write_r(path, columns, locale, luck):
    """Write as write.csv or write.csv2 does."""

    def cell(value):
        if isinstance(value, float):
            return f"{value:.15g}".replace(".", locale.decimal)
        if isinstance(value, str):
            return '"' + value.replace('"', '""') + '"'
        return "NA" if value is None else f"{value:%Y-%m-%d}"

    cells = [[each.name, *each.values] for each in columns]
    if luck.random() < 0.7:
        cells.insert(0, ["", *map(str, range(1, len(cells[0])))])
    separator = ";" if locale.decimal == "," else ","
    path.write_text("".join(separator.join(map(cell, row)) + "\n" for row in zip(*cells, strict=True)), "utf-8")


def write_pandas(path, columns, locale, luck):
    def cell(value):
        if isinstance(value, float):
            return repr(value).replace(".", locale.decimal)
        return f"{value:%Y-%m-%d}" if isinstance(value, datetime) else value

    cells = [[each.name, *map(cell, each.values)] for each in columns]
    if luck.random() < 0.5:
        cells.insert(0, ["", *range(len(cells[0]) - 1)])
    with open(path, "w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file, delimiter=luck.choice([locale.separator, "\t"]), lineterminator="\n")
        writer.writerows(zip(*cells, strict=True))


def write_parquet(path, columns, locale, luck):
    table = pa.table({each.name: each.values for each in columns})
    if index := luck.choice([None, "__index_level_0__", "record"]):
        table = table.append_column(index, pa.array(range(len(table))))
        table = table.replace_schema_metadata({"pandas": json.dumps({"index_columns": [index]})})
    if luck.random() < 0.5:
        pa.parquet.write_table(table, path, row_group_size=luck.choice([7, 1000]))
        return
    path.mkdir()
    (path / "_SUCCESS").touch()
    for part, first in enumerate(range(0, len(table), 5)):
        pa.parquet.write_table(table[first : first + 5], path / f"part.{part}.parquet")


WRITERS = write_spreadsheet, write_spreadsheet, write_spreadsheet, write_r, write_pandas, write_parquet


def misread(source, columns, label):
    """Return the first difference from the known values, or None."""
    x, y = (np.concatenate(list(blocks_of(each))) for each in source.parts[ALL])
    if len(y) != len(label.values):
        return f"{len(y)} rows instead of {len(label.values)}"
    if label.kind == "category":
        is_right = [source.names[each] for each in y] == label.values
    elif source.names:  # few numbers are classes, which keep their spelling
        pairs = set(zip(y, label.values, strict=True))
        is_right = len(pairs) == len(set(y)) == len(set(label.values)) and not any(value % 1 for _, value in pairs)
    else:
        is_right = np.allclose(y, label.values)
    if not is_right:
        return f"the labels are {y[:5]} of {source.names[:5]}, not {label.values[:5]}"
    found = {each.name: each for each in source.encoding.columns}
    if [*found] != [each.name for each in columns]:
        return f"the columns are {[*found]}"
    features = dict(zip(source.columns, x.T.astype(float), strict=True))
    for column in columns:
        encoded = found[column.name]
        if encoded.kind != column.kind:
            return f"{column.name} is read as {encoded.kind}"
        if column.kind == "category":
            pairs = [(features[f"{column.name}={c}"], [v == c for v in column.values]) for c in encoded.categories]
        else:
            known = [v.replace(tzinfo=UTC).timestamp() if isinstance(v, datetime) else v for v in column.values]
            pairs = [(features[column.name], [(encoded.fill if v is None else v) - encoded.offset for v in known])]
        for got, wanted in pairs:
            if not np.allclose(got, wanted, rtol=1e-6):
                return f"{column.name} is {got[:5]}, not {wanted[:5]}"
    return None


def check(seed, folder):
    """Import one table, and return the outcome. Raise `AssertionError` if it is misread in silence."""
    luck = random.Random(seed)
    rows, gaps = luck.choice([25, 60, 60, 1100]), luck.choice([0, 0.1])
    kinds = luck.choices(["number", "date", "category"], [4, 1, 1], k=luck.randrange(1, 5))
    columns = [draw_column(luck, *each, rows, gaps) for each in zip(luck.sample(NAMES, 4), kinds, strict=False)]
    label = draw_column(luck, "result", luck.choice(["number", "number", "category"]), rows, 0)
    written = [*columns]
    written.insert(luck.choice([0, len(columns), len(columns)]), label)
    locale, write = LOCALES[luck.choice([*LOCALES])], luck.choice(WRITERS)
    encoding = write(path := folder / f"table-{seed}", written, locale, luck)

    options = TableOptions(label=label.name, encoding=encoding)
    remedies = {
        "decimal": locale.decimal,
        "dates": "month-first" if locale.date.startswith("{0.month") else "day-first",
        "task": "regression",  # only numbers can be in doubt
    }
    outcome = "read"
    while True:
        try:
            source = importing.read(path, options=options)
            break
        except DataError as error:
            named = [name for name in remedies if f"--{name} " in str(error)]
            if not named:
                raise
            options = replace(options, **{named[0]: remedies.pop(named[0])})
            outcome = "refused, and read with the option"
    wrong = misread(source, columns, label)
    assert not wrong, f"seed {seed}, with {options}: {wrong}"
    return outcome


def main(first, count):
    outcomes = Counter()
    for seed in range(first, first + count):
        with tempfile.TemporaryDirectory() as folder:
            try:
                outcomes[check(seed, Path(folder))] += 1
            except (AssertionError, DataError) as error:
                print(seed, error)
                outcomes["failed"] += 1
    print(dict(outcomes))
    return bool(outcomes["failed"])


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
