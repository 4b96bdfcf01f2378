"""`hpcdist data`: an import keeps every sample, and invalid input is reported with its location."""

from functools import partial

import h5py
import numpy as np
import pytest
from support.commands import cli_output

from hpcdist.data import importing
from hpcdist.data.command import data
from hpcdist.data.dataset import Dataset

N, FEATURES = 50, 3


@pytest.fixture
def samples():
    chance = np.random.default_rng(5)
    return chance.normal(size=(N, FEATURES)).astype(np.float32), chance.integers(4, size=N)


call = partial(cli_output, data)


def parts(path):
    with h5py.File(path) as file:
        return {name: file[name][()] for name in ("train/x", "train/y", "test/x", "test/y")}, dict(file.attrs)


def rows(path):
    """Return all samples with their labels, sorted."""
    found, _ = parts(path)
    both = [np.column_stack([found[f"{split}/x"], found[f"{split}/y"]]) for split in ("train", "test")]
    return np.array(sorted(np.concatenate(both).tolist()))


def expected(x, y):
    return np.array(sorted(np.column_stack([x, y]).tolist()))


def csv(path, x, labels, header=True, place=FEATURES):
    lines = [[f"{value!r}" for value in row] for row in x.tolist()]
    for line, label in zip(lines, labels, strict=True):
        line.insert(place, str(label))
    names = [f"f{number}" for number in range(FEATURES)]
    names.insert(place, "kind")
    text = "\n".join(",".join(line) for line in ([names] if header else []) + lines) + "\n"
    path.write_text(text)
    return path


@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize(("place", "label"), [(FEATURES, None), (0, "0"), (1, "-3"), (2, "kind")])
def test_csv_import_keeps_every_row(tmp_path, samples, header, place, label):
    if label == "kind" and not header:
        label = "2"
    x, y = samples
    source, out = csv(tmp_path / "d.csv", x, y, header, place), tmp_path / "d.h5"
    call("import", source, "-o", out, *(["--label", label] if label else []))
    np.testing.assert_array_equal(rows(out), expected(x, y))


def test_csv_import_handles_multiple_blocks_and_text_labels(tmp_path):
    x = np.arange(5000 * FEATURES, dtype=np.float32).reshape(-1, FEATURES)
    y = np.arange(5000) % 3
    names = np.array(["oak", "ash", "elm"])[y]
    said = call("import", csv(tmp_path / "d.csv", x, names), "-o", tmp_path / "d.h5", "--test", "0.25")
    assert "classes: 0 ash, 1 elm, 2 oak" in said
    np.testing.assert_array_equal(rows(tmp_path / "d.h5"), expected(x, np.array([2, 0, 1])[y]))
    found, attributes = parts(tmp_path / "d.h5")
    assert list(attributes["names"]) == ["ash", "elm", "oak"]
    assert len(found["test/y"]) == 1250


def test_numpy_import_with_and_without_a_predefined_split(tmp_path, samples):
    x, y = samples
    np.savez(tmp_path / "one.npz", X=x, y=y + 1)
    said = call("import", tmp_path / "one.npz", "-o", tmp_path / "one.h5")
    assert "classes: 0 1, 1 2, 2 3, 3 4" in said
    np.testing.assert_array_equal(rows(tmp_path / "one.h5"), expected(x, y))

    both = {"train_x": x[:30], "train_y": y[:30], "test_x": x[30:], "test_y": y[30:]}
    np.savez(tmp_path / "two.npz", **both)
    call("import", tmp_path / "two.npz", "-o", tmp_path / "two.h5")
    for name, values in parts(tmp_path / "two.h5")[0].items():
        np.testing.assert_array_equal(values, both[name.replace("/", "_")])

    np.save(tmp_path / "x.npy", x)
    np.save(tmp_path / "y.npy", y)
    call("import", tmp_path / "x.npy", tmp_path / "y.npy", "-o", tmp_path / "three.h5", "--seed", "7")
    np.testing.assert_array_equal(rows(tmp_path / "three.h5"), expected(x, y))


def test_standardise_uses_training_set_statistics(tmp_path, samples):
    x, y = samples
    x[:, 1] = 7  # a constant feature
    np.savez(tmp_path / "d.npz", train_x=10 * x[:30] + 3, train_y=y[:30], test_x=x[30:], test_y=y[30:])
    call("import", tmp_path / "d.npz", "-o", tmp_path / "d.h5", "--standardise")
    found, _ = parts(tmp_path / "d.h5")
    np.testing.assert_allclose(found["train/x"].mean(0), 0, atol=1e-6)
    np.testing.assert_allclose(found["train/x"].std(0), [1, 0, 1], rtol=1e-6)
    assert abs(found["test/x"][:, [0, 2]].mean()) > 0.05


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "is empty"),
        ("a,b\n", "has no rows below its header"),
        ("1,2,0\n1,2\n", "line 2: 2 columns, but the table has 3"),
        ("a,b,c\n1,2,0\n1,x,1\n", "line 3: 'x' in column 'b'"),
        ("1,2,0\n1,inf,1\n", "line 2: 'inf' in column 1"),
        ("1,2,0\n1,1e39,1\n", "line 2: '1e+39' in column 1"),
        ("a,b,label\n1,2,\n1,2,NA\n", "has no rows with a label"),
        ("0\n1\n", "has one column, but needs features and a label"),
        ("a,b\n1,0\n" + "1" * 200_000 + ",0\n", "line 3: field larger than field limit"),
    ],
)
def test_invalid_csv_is_reported_with_its_location(tmp_path, text, said):
    (tmp_path / "d.csv").write_text(text)
    output = call("import", tmp_path / "d.csv", "-o", tmp_path / "d.h5", code=1)
    assert said in output
    assert [path.name for path in tmp_path.iterdir()] == ["d.csv"]


def test_file_of_the_wrong_format_is_named_in_the_error(tmp_path):
    (tmp_path / "image.csv").write_bytes(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR")
    (tmp_path / "bad.npz").write_bytes(bytes(100))
    assert "image.csv, line 1: this is not" in call("import", tmp_path / "image.csv", "-o", tmp_path / "d.h5", code=1)
    assert "bad.npz is damaged or is not an array file" in call(
        "import", tmp_path / "bad.npz", "-o", tmp_path / "d.h5", code=1
    )


@pytest.mark.parametrize(
    ("arrays", "said"),
    [
        ({"a": np.ones(3)}, "has a; it must have x and y"),
        ({"x": np.ones((4, 2)), "y": np.arange(3)}, "y is (3,), but x is (4, 2)"),
        ({"x": np.ones((4, 0)), "y": np.arange(4)}, "x is float64 (4, 0)"),
        ({"x": np.array([[1, 2], [3, np.inf]]), "y": np.arange(2)}, "x[1, 1] is inf"),
        ({"x": np.ones((4, 2)), "y": np.array([0, 1, np.nan, 0])}, "y[2] is nan"),
        ({"x": np.ones((2, 2)), "y": np.array([0, 1])}, "0.2 of 2 samples"),
        ({"x": np.array([["a", "b"]]), "y": np.array([0])}, "samples must be real numbers"),
        ({"x": np.array([[None]]), "y": np.array([0])}, "x holds Python objects"),
    ],
)
def test_invalid_arrays_are_reported(tmp_path, arrays, said):
    np.savez(tmp_path / "d.npz", **arrays)
    assert said in call("import", tmp_path / "d.npz", "-o", tmp_path / "d.h5", code=1)
    assert [path.name for path in tmp_path.iterdir()] == ["d.npz"]


def test_existing_output_unknown_column_and_missing_labels_are_rejected(tmp_path, samples):
    source, out = csv(tmp_path / "d.csv", *samples), tmp_path / "d.h5"
    out.write_text("mine")
    assert "already exists" in call("import", source, "-o", out, code=1)
    assert "already exists" in call("make", "-o", out, code=1)
    assert out.read_text() == "mine"
    assert "no column 'colour'" in call("import", source, "-o", out, "--force", "--label", "colour", code=1)
    call("import", source, "-o", out, "--force")
    assert "give the file of the labels too" in call("import", _npy(tmp_path), "-o", out, "--force", code=1)


def _npy(folder):
    np.save(folder / "x.npy", np.ones((2, 2)))
    return folder / "x.npy"


def test_make_is_reproducible_and_check_finds_a_nan(tmp_path):
    first, second = tmp_path / "a.h5", tmp_path / "b.h5"
    for path in (first, second):
        said = call("make", "-o", path, "--samples", "1000", "--features", "4", "--classes", "3")
        assert "train: 800 samples of [4]" in said
    assert call("check", first).replace("a.h5", "b.h5") == call("check", second)
    with h5py.File(first, "r+") as file:
        file["test/x"][2, 1] = np.nan
    assert "test/x[2, 1] is nan" in call("check", first, code=1)


def test_csv_conversion_is_cached_until_the_source_changes(tmp_path, samples, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    source = csv(tmp_path / "d.csv", *samples)
    made = importing.cached(source)
    assert importing.cached(source) == made
    with Dataset(made) as found:
        assert found.sizes == {"train": 40, "test": 10}
    csv(source, samples[0] + 1, samples[1])
    assert importing.cached(source) != made
