"""Prices, totals, headers, durations and packed values are read with their right values."""

from decimal import Decimal
from pathlib import Path

import h5py
import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

from hpcdist.data import importing
from hpcdist.data.conventions import FORMAT, RAW_VALUES
from hpcdist.data.encoding import Encoding
from hpcdist.data.sample_source import DataError
from hpcdist.data.source import ALL, blocks_of
from hpcdist.data.tables.table_options import TableOptions


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def values(source, part=ALL):
    return [np.concatenate(list(blocks_of(array))) for array in source.parts[part]]


def read(*lines, **options):
    Path("t.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
    return importing.read(Path("t.csv"), options=TableOptions(**options))


@pytest.mark.parametrize("mark", ".,")
@pytest.mark.parametrize("form", ["${}", "{} €", "{}%", "R$ {}", "CHF {}", "{} kr", "₪{}", "{} zł"])
def test_a_last_column_of_prices_is_the_label(form, mark):
    prices = 100.25 + np.arange(40)
    lines = [f"{row % 7};{row % 3};" + form.format(price).replace(".", mark) for row, price in enumerate(prices)]
    assert values(read("a;b;price", *lines))[1].tolist() == prices.tolist()


@pytest.mark.parametrize("losses", [1, 15, 50])
def test_whole_losses_in_brackets_are_negative(losses):
    amounts = [7 * row * (-1 if row <= losses else 1) for row in range(1, 61)]
    cells = [f"({-amount})" if amount < 0 else amount for amount in amounts]
    x, y = values(read("before,a,after", *(f"{cell},0.5,{cell}" for cell in cells)))
    assert x[:, 0].tolist() == y.tolist() == amounts


@pytest.mark.parametrize("series", ["2019,2020,2021,2022", "2020,2021", "2021,2011,1995", "400,410,420"])
def test_names_and_years_are_a_header(series):
    count = len(series.split(","))
    lines = [f"s{row},{'AB'[row % 2]}" + f",{row / 4}" * count for row in range(30)]
    assert read(f"shop,town,{series}", *lines).encoding.split.rows == 30


def test_a_first_sample_with_years_is_no_header():
    lines = [f"p{row},{'AB'[row % 2]},{1990 + row},{1991 + row}" for row in range(30)]
    assert read(*lines, task="regression").encoding.split.rows == 30


@pytest.mark.parametrize("header", ["class,a,b", "kind,a,label"])
@pytest.mark.parametrize("word", ["Total", "SUM", "Gesamt"])
def test_a_late_class_or_category_named_like_a_sum_is_kept(header, word):
    lines = [f"{('A', 'B', word)[row // 520]},{row % 13 / 4},{row % 2}" for row in range(1560)]
    source = read(header, *lines, "Grand total,2340,780")
    assert source.encoding.split.rows == 1560
    other = read(header, *lines[:9], lines[-1], trained=source.encoding, classes=tuple(source.names))
    assert len(values(other)[1]) == 10


def test_a_model_without_the_class_total_still_skips_its_rows():
    lines = ["class,a", *(f"{'AB'[row % 2]},{row / 4}" for row in range(10))]
    source = read(*lines, "Total,1", "Total,2", trained=read(*lines).encoding, classes=("A", "B"))
    assert source.names == ["A", "B"]


def test_late_subtotals_are_skipped():
    group = [*(f"{'AB'[row % 2]},1.5,{row % 2}" for row in range(1100)), "Total,1650,550"]
    assert read("kind,a,label", *group, *group).encoding.split.rows == 2200


def test_parts_of_a_parquet_table_get_one_unit():
    Path("parts").mkdir()
    for number, unit in enumerate(["s", "ms"]):
        waits = pa.array([1500, 2000], pa.duration(unit))
        pa.parquet.write_table(pa.table({"wait": waits, "y": waits}), f"parts/{number}.parquet")
    x, y = values(importing.read(Path("parts")))
    assert x[:, 0].tolist() == y.tolist() == [1500, 2000, 1.5, 2]


@pytest.mark.parametrize("marker", [{"_FillValue": -99}, {"missing_value": [-98, -99]}, {"valid_min": 0}])
def test_netcdf_values_are_decoded(marker):
    with h5py.File("d.nc", "w") as file:
        file["x"] = np.int16([[2, 4], [8, 8], [-99, 6], [6, 2]])
        file["y"] = np.int16([1, -99, 3, 5])
        for name in "xy":
            file[name].attrs.update(marker | {"scale_factor": [0.5], "add_offset": [10.0]})
    x, y = values(importing.read(Path("d.nc")))
    assert x.tolist() == [[11, 12], [12, 13], [13, 11]]
    assert y.tolist() == [10.5, 11.5, 12.5]
    raw = TableOptions(conventions=(RAW_VALUES,), task="regression")
    assert values(importing.read(Path("d.nc"), options=raw))[0].min() == -99


def test_netcdf_3_is_named():
    Path("d.nc").write_bytes(b"CDF\1" + bytes(28))
    with pytest.raises(DataError, match="is a NetCDF-3 file"):
        importing.read(Path("d.nc"))


@pytest.mark.parametrize("suffix", ["h5", "npz", "csv"])
def test_a_second_source_is_the_test_set(suffix):
    for name, y in {"train": [3, 5, 7, 3], "test": [7, 5]}.items():
        x = np.outer(y, [0.5, 1.5])
        np.savez(name, **{f"x_{name}": x, f"y_{name}": y})
        np.savetxt(f"{name}.csv", np.column_stack([x, y]), "%g", ",", header="a,b,label")
        with h5py.File(f"{name}.h5", "w") as file:
            file.update(x=x, y=y)
    source = importing.read(Path(f"train.{suffix}"), Path(f"test.{suffix}"))
    assert values(source, "train")[1].tolist() == [0, 1, 2, 0]
    assert [array.tolist() for array in values(source, "test")] == [x.tolist(), [2, 1]]


def test_an_encoding_of_a_newer_format_is_refused():
    with pytest.raises(ValueError, match="from a newer hpcdist"):
        Encoding.from_json({"rules": FORMAT + 1}, "the encoding")


@pytest.mark.parametrize("codes", [("1.1", "1.10", "1.2"), ("1", "01", "2")])
def test_two_spellings_of_a_class_are_refused(codes):
    lines = [f"{row % 7},{codes[row % 3]}" for row in range(30)]
    with pytest.raises(DataError, match=f"'{codes[0]}' and '{codes[1]}' in column 'code' may be one class or two"):
        read("a,code", *lines, task="classification")
    assert len(read("a,code", *lines, task="classification", lenient=True).names) == 2


def read_parquet(weights, **options):
    columns = {"weight": weights, "price": pa.array([Decimal("1.250")] * 40), "y": [1.125, 2.125] * 20}
    pa.parquet.write_table(pa.table(columns), "t.parquet")
    x, y = values(importing.read(Path("t.parquet"), options=TableOptions(**options)))
    assert (x[:, 1].tolist(), y.tolist()) == ([1.25] * 40, [1.125, 2.125] * 20)
    return x[0, 0]


def test_text_in_a_parquet_file_has_a_decimal_mark_but_typed_numbers_have_none():
    unclear = ["8,625", "7,125"] * 20
    with pytest.raises(DataError, match="'8,625' in column 'weight': no cell shows whether"):
        read_parquet(unclear)
    assert read_parquet(unclear, decimal=",") == read_parquet([*unclear[:-1], "7,5"]) == 8.625
    assert read_parquet(pa.array(unclear).dictionary_encode(), decimal=".") == 8625
    assert read_parquet([8.625, 7.125] * 20, decimal=",") == 8.625
