"""A model gets its data as it did in training, and is tested on all of another source."""

import os
import re
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
from support.training import summary
from train_commands import folder, hpcdist  # noqa: F401

TRAIN = "train --model softmax --epochs 1 --warmup 2 --learning-rate 0.05"


def write(name, *lines):
    Path(name).write_text("\n".join(lines) + "\n")


def scores(data):
    found = re.search(r"on (\d+) samples.*test loss ([\d.]+\d)", hpcdist(f"evaluate run --data {data}"))
    return int(found[1]), float(found[2])


def write_towns(name, encoding, rows=60):
    towns = "Łódź", "Gdańsk", "Kraków"
    lines = [f"{towns[row % 3]},{row % 7},{towns[row % 2]}" for row in range(rows)]
    Path(name).write_text("\n".join(["from,a,label", *lines]), encoding)


def test_a_run_keeps_the_text_encoding_of_its_table():
    write_towns("t.csv", "cp1250")
    refusal = hpcdist(f"{TRAIN} --data t.csv", code=1)
    assert re.search("line 2: this is not UTF-8 text; .*--encoding", refusal)
    assert "data import" not in refusal
    hpcdist(f"{TRAIN} --data t.csv --encoding windows-1250")
    assert "resumed from" in hpcdist("train --resume auto --epochs 2")
    assert summary()["data"]["classes"] == ["Gdańsk", "Łódź"]
    assert "on 12 samples" in hpcdist("evaluate run")
    own = scores("t.csv")
    assert own[0] == 12
    write_towns("t.csv", "utf-8")
    assert scores("t.csv") == own
    assert "resumed from" in hpcdist("train --resume auto --epochs 3")


@pytest.mark.parametrize("command", ["train --resume auto --epochs 2", "evaluate run"])
def test_another_text_encoding_for_the_same_table_is_named(command):
    write_towns("t.csv", "cp1250")
    hpcdist(f"{TRAIN} --data t.csv --encoding cp1250")
    assert "has read t.csv as cp1250, not as cp1252" in hpcdist(f"{command} --encoding cp1252", code=2)


def test_names_are_escaped_for_a_terminal_that_lacks_their_letters():
    write_towns("t.csv", "utf-8")
    command = [sys.executable, "-m", "hpcdist", *TRAIN.split(), "--data", "t.csv", "--dry-run"]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONIOENCODING": "ascii"}, text=True)
    assert r"Gda\u0144sk" in output


def test_another_table_does_not_inherit_the_text_encoding():
    write_towns("t.csv", "cp1250")
    hpcdist(f"{TRAIN} --data t.csv --encoding cp1250")
    write_towns("unicode.csv", "utf-8", rows=50)
    write_towns("excel.csv", "cp1250", rows=50)
    assert "warning" not in hpcdist("evaluate run --data unicode.csv")
    assert "--encoding" in hpcdist("evaluate run --data excel.csv", code=1)
    assert scores("excel.csv --encoding cp1250") == scores("unicode.csv")


def test_the_text_encoding_needs_a_codec_and_a_table():
    write_towns("t.csv", "utf-8")
    hpcdist("data import t.csv -o t.h5")
    assert "no text encoding 'hex'" in hpcdist(f"{TRAIN} --data t.csv --encoding hex", code=2)
    assert "t.h5 is no table" in hpcdist(f"{TRAIN} --data t.h5 --encoding cp1252", code=2)
    hpcdist(f"{TRAIN} --data t.csv --encoding utf-8")
    assert "no text encoding 'ansi2'" in hpcdist("evaluate run --encoding ansi2", code=2)
    assert "t.h5 is no table" in hpcdist("evaluate run --data t.h5 --encoding utf-8", code=2)
    assert scores("t.h5") == scores("t.csv")


def test_a_model_of_arrays_takes_the_plain_numbers_of_a_table():
    x = np.column_stack([1e9 + 64 * np.arange(60), np.arange(60) % 7]).astype(np.float32)
    y = np.arange(60) % 2
    np.savez("train", x=x[20:], y=y[20:])
    np.savez("test", x=x[:20], y=y[:20])
    np.savetxt("test.csv", np.column_stack([x, y])[:20], "%d", ",")
    hpcdist(f"{TRAIN} --data train.npz")
    assert scores("test.csv") == scores("test.npz")
    write("gap.csv", *(f"{row + 9},{row % 7 or ''},{row % 2}" for row in range(1, 20)))
    assert "has missing values, but training had none" in hpcdist("evaluate run --data gap.csv", code=1)


def test_durations_are_converted_to_the_unit_of_training():
    for name, unit, rows in [("train", "ms", 90), ("ms", "ms", 30), ("ns", "ns", 30)]:
        waits = pa.array(np.arange(rows) * 7 + rows, pa.duration("s")).cast(pa.duration(unit))
        pa.parquet.write_table(pa.table({"wait": waits, "y": waits}), f"{name}.parquet")
        hpcdist(f"data import {name}.parquet -o {name}.h5")
    hpcdist(f"{TRAIN} --data train.parquet")
    assert scores("ns.parquet") == scores("ms.parquet")
    assert scores("ns.h5") == pytest.approx(scores("ms.h5"), abs=2e-4)


def write_netcdf(name, **variables):
    """Write the variables with a coordinate x, and a bare dimension y."""
    with h5py.File(name, "w") as file:
        file.update(variables, x=np.arange(60) / 4, y=np.zeros(60))
        file["x"].make_scale("x")
        file["y"].make_scale("This is a netCDF dimension but not a netCDF variable.        60")


@pytest.mark.parametrize(
    ("dtype", "fill", "is_missing"),
    [("f4", 9.969209968386869e36, True), (">i2", -32767, True), ("i8", 2 - 2**63, True), ("u1", 255, False)],
)
def test_default_fill_values_are_missing_only_in_netcdf(dtype, fill, is_missing):
    temp = np.arange(120).reshape(60, 2).astype(dtype)
    rain = np.arange(60).astype(dtype)
    temp[3, 1] = rain[5] = fill
    write_netcdf("d.nc", temp=temp, rain=rain)
    output = hpcdist("data import d.nc -o d.h5 --task regression")
    assert ("1 values of temp are missing" in output) == ("skipped 1 samples" in output) == is_missing
    with h5py.File("plain.h5", "w") as file:
        file.update(temp=temp, rain=rain)
    assert "missing" not in hpcdist("data import plain.h5 -o p.h5 --task regression")


@pytest.mark.parametrize("offset", [0.0, 280.0])
def test_the_stored_scaling_shows_whether_training_was_packed(offset):
    stored = np.random.default_rng(0).integers(-2000, 2000, (60, 3), np.int16)
    for name, values in {"packed": stored, "plain": stored / 1024 + offset}.items():
        write_netcdf(f"{name}.nc", temp=values, rain=values[:, 0])
        hpcdist(f"data import {name}.nc -o {name}.h5 --task regression")
    with h5py.File("packed.nc", "a") as file:
        for name in ("temp", "rain"):
            file[name].attrs.update(scale_factor=1 / 1024, add_offset=offset)
    hpcdist("data import packed.nc -o decoded.h5")
    hpcdist(f"{TRAIN} --data plain.h5")
    hpcdist(f"{TRAIN} --data packed.h5 --out of-packed")
    assert scores("decoded.h5") == pytest.approx(scores("plain.h5"), abs=2e-4)
    assert "warning" not in hpcdist("evaluate run --data packed.nc")
    assert hpcdist("evaluate run --data packed.h5").count("differ in scale") == 2
    assert hpcdist("evaluate of-packed --data plain.nc").count("differ in scale") == 2


def test_evaluation_reads_the_datasets_of_training():
    temp = np.random.default_rng(0).normal(size=(60, 2))
    write_netcdf("d.nc", temp=temp, rain=temp[:, 0], wind=temp[:, 1])
    write_netcdf("wind.nc", temp=temp, wind=temp[:, 1])
    write_netcdf("none.nc", temp=temp)
    assert "`hpcdist data import d.nc -o NEW.h5`" in hpcdist(f"{TRAIN} --data d.nc", code=1)
    assert "run `hpcdist data import d.nc" in hpcdist(f"{TRAIN} --data d.nc --label rain", code=2)
    assert "rain is a target" in hpcdist("data import d.nc -o d.h5 --label rain")
    hpcdist(f"{TRAIN} --data d.h5")
    assert scores("d.nc") == scores("d.h5")
    assert "no dataset 'rain'" in hpcdist("evaluate run --data wind.nc", code=1)
    assert "has temp [60, 2], x [60]; name" in hpcdist("data import none.nc -o none.h5", code=1)


def test_a_named_label_beside_a_last_text_column_needs_the_flag():
    write("t.csv", "target,a,town", *(f"{row / 8},{row % 7},{'AB'[row % 2]}" for row in range(40)))
    refusal = hpcdist(f"{TRAIN} --data t.csv", code=1)
    assert refusal.endswith("give --label target or --label town\n")


@pytest.mark.parametrize("indexed", [0, 1])
def test_only_some_parquet_parts_have_an_index(indexed):
    Path("parts").mkdir()
    for part in range(2):
        index = {"__index_level_0__": np.arange(20) ** 2} if part == indexed else {}
        pa.parquet.write_table(pa.table({"a": np.arange(20) / 8, "y": [0, 1] * 10, **index}), f"parts/{part}.parquet")
    assert "32 samples of [1]" in hpcdist("data import parts -o d.h5")


def test_codes_match_as_whole_numbers_except_in_the_training_table():
    write("t.csv", "code,y", *(f"{row % 64},{row % 64 / 32}" for row in range(640)), "10.0,0.5")
    hpcdist("data import t.csv -o t.h5 --categorical code")
    hpcdist(f"{TRAIN} --data t.h5")
    for name, suffix in {"whole.csv": "", "real.csv": ".0"}.items():
        write(name, "code,y", *(f"{code}{suffix},{code / 32}" for code in (10, 20, 30)))
    assert scores("real.csv") == scores("whole.csv")
    assert scores("t.csv") == scores("t.h5")


def test_all_samples_of_other_arrays_are_tested():
    x = np.random.default_rng(0).normal(size=(80, 3))
    y = x.argmax(1)
    np.savez("train", x=x[30:], y=y[30:])
    other = {"x": x[:30], "y": y[:30]}
    np.savez("test", **other)
    np.savez("one_class", x=x[:7], y=np.full(7, 2))
    np.savetxt("test.csv", np.column_stack([*other.values()]), delimiter=",")
    Path("arrays").mkdir()
    with h5py.File("test.h5", "w") as file:
        for name, array in other.items():
            np.save(f"arrays/{name}_test", array)
            file[name] = array
    hpcdist(f"{TRAIN} --data train.npz")
    assert scores("test.npz") == scores("test.h5") == scores("arrays") == scores("test.csv")
    assert [scores(f"{name}.npz")[0] for name in ("test", "one_class", "train")] == [30, 7, 10]


def test_a_run_needs_no_writable_cache(caplog):
    Path("cache").touch()  # unlike permissions, this also stops root
    write("t.csv", "a,label", *(f"{row / 8},{row % 2}" for row in range(40)))
    hpcdist(f"{TRAIN} --data t.csv --dry-run")
    assert not Path("run").exists()
    hpcdist(f"{TRAIN} --data t.csv")
    assert "run/cache is used; see XDG_CACHE_HOME" in caplog.text
    assert "resumed from" in hpcdist("train --resume auto --epochs 2")
    assert scores("t.csv")[0] == 8


def test_the_defaults_in_the_help_are_accepted():
    write("t.csv", "a,label", *(f"{row / 8},{row % 2}" for row in range(40)))
    entries = [" ".join(entry.split()) for entry in re.split(r"\n  (?=--\w)", hpcdist("train --help"))]
    flags = [f"{entry.split()[0]}=none" for entry in entries if "[default: none]" in entry]
    write("none.toml", 'codec = "none"')
    for words in (flags, ["--config=none.toml"]):
        assert 'codec = ""' in hpcdist("train --data t.csv --dry-run", *words)
