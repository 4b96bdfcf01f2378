"""Array files as people have them, the limits of a data set, and the scaling of features."""

import gzip
import io
import zipfile
from functools import partial

import h5py
import numpy as np
import pytest
from support.commands import cli_output

from hpcdist.data import importing, scaling, source
from hpcdist.data.command import data
from hpcdist.data.dataset import Dataset
from hpcdist.data.sample_source import DataError
from hpcdist.data.validation import validate_all

X = np.arange(12 * 6, dtype=np.uint8).reshape(12, 2, 3)
Y = np.arange(12) % 3


call = partial(cli_output, data)


def check_parts(path):
    with h5py.File(path) as file:
        for part, rows in (("train", slice(8)), ("test", slice(8, None))):
            assert file[f"{part}/x"].dtype == X.dtype
            np.testing.assert_array_equal(file[f"{part}/x"], X[rows])
            np.testing.assert_array_equal(file[f"{part}/y"], Y[rows])


def idx(values):
    return bytes([0, 0, 8, values.ndim]) + np.array(values.shape, ">u4").tobytes() + values.astype("u1").tobytes()


@pytest.fixture(autouse=True)
def small_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "BLOCK", 20)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("names", "y"),
    [
        ("x_train y_train x_test y_test", Y),
        ("X_train Y_train X_test Y_test", Y[:, np.newaxis]),
        ("train_images train_labels test_images test_labels", np.eye(3)[Y]),
        ("trainX trainY testX testY", Y.astype(float)),
    ],
)
def test_npz_files_with_other_keys_and_label_shapes(names, y):
    np.savez("d.npz", **dict(zip(names.split(), (X[:8], y[:8], X[8:], y[8:]), strict=True)), x_val=X[:2])
    assert "not used: x_val" in call("import", "d.npz", "-o", "d.h5")
    check_parts("d.h5")


def test_a_folder_of_idx_files_and_a_pair_of_them(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = tmp_path / "mnist"
    folder.mkdir()
    for part, rows in (("train", slice(8)), ("t10k", slice(8, None))):
        (folder / f"{part}-images-idx3-ubyte.gz").write_bytes(gzip.compress(idx(X[rows])))
        (folder / f"{part}-labels.idx1-ubyte").write_bytes(idx(Y[rows]))
    (folder / "train-images-idx3-ubyte").write_bytes(idx(X[:8]))  # unpacked next to its archive
    call("import", folder, "-o", "d.h5")
    check_parts("d.h5")
    check_parts(importing.cached(folder))
    pair = folder / "train-images-idx3-ubyte.gz", folder / "train-labels.idx1-ubyte"
    assert "train: 6 samples of [2, 3]" in call("import", *pair, "-o", "pair.h5")


def write_broken_files(folder):
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(header, {"descr": "<f4", "fortran_order": False, "shape": (10**11, 8)})
    with zipfile.ZipFile(folder / "huge.npz", "w") as archive:
        archive.writestr("x.npy", header.getvalue())
        archive.writestr("y.npy", header.getvalue())
    (folder / "huge.npy").write_bytes(header.getvalue())
    np.savez(folder / "flipped.npz", x=np.ones((400, 8)), y=np.arange(400) % 2)
    content = bytearray((folder / "flipped.npz").read_bytes())
    content[500] ^= 255
    (folder / "flipped.npz").write_bytes(content)
    np.save(folder / "objects.npy", np.array([{}], object))
    np.save(folder / "y.npy", Y)
    np.savez(folder / "one-class.npz", x=X, y=0 * Y)
    (folder / "short.idx").write_bytes(idx(X)[:-1])
    (folder / "huge.idx").write_bytes(bytes([0, 0, 8, 3]) + b"\x7f" * 12)
    with zipfile.ZipFile(folder / "sheet.xlsx", "w") as archive:
        archive.writestr("[Content_Types].xml", "")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("import huge.npz", "huge.npz: x is incomplete"),
        ("import huge.npy y.npy", "huge.npy is incomplete"),
        ("import flipped.npz", "flipped.npz is damaged"),
        ("import objects.npy y.npy", "objects.npy holds Python objects"),
        ("import one-class.npz", "all samples have the same label"),
        ("import short.idx y.npy", "short.idx is damaged"),
        ("import huge.idx y.npy", "of memory"),
        ("import sheet.xlsx", "save the sheet as CSV"),
        ("make --samples 100000000000", "--samples must be at most 4,294,967,296"),
        ("make --samples 1000000000 --features 1000000", "is free there"),
    ],
)
def test_broken_and_oversized_input_is_refused_in_one_line(tmp_path, arguments, message):
    write_broken_files(tmp_path)
    before = set(tmp_path.iterdir())
    (line,) = call(*arguments.split(), "-o", "d.h5", code=1).splitlines()
    assert message in line
    assert set(tmp_path.iterdir()) == before


@pytest.mark.parametrize(
    ("shape", "attributes", "label", "message"),
    [
        ((10**10, 8), {}, 1, "has 10,000,000,000 samples; the limit is"),
        ((4, 10**11), {}, 1, "has 100,000,000,000 numbers per sample; the limit is"),
        ((4, 8), {"classes": 10**12}, 1, "classes is 1000000000000; it must be an integer from 1 to"),
        ((4, 8), {}, 10**11, r"train/y\[0\] is 100000000000; labels go from 0 to 99,999,999"),
    ],
)
def test_data_sets_beyond_the_limits_are_refused(tmp_path, shape, attributes, label, message):
    with h5py.File("d.h5", "w") as file:
        for part in ("train", "test"):
            file.create_dataset(f"{part}/x", shape, "f4", chunks=(1, 8), fillvalue=0)
            file.create_dataset(f"{part}/y", shape[:1], "i8", chunks=(1,), fillvalue=0)[0] = label
        file.attrs.update(attributes)
    with pytest.raises(DataError, match=message), Dataset(tmp_path / "d.h5") as found:
        validate_all(found)


def test_generated_data_does_not_depend_on_the_block_size(monkeypatch):
    call("make", "-o", "blocks.h5", "--samples", 50, "--features", 3)
    monkeypatch.setattr(source, "BLOCK", 1 << 20)
    call("make", "-o", "whole.h5", "--samples", 50, "--features", 3)
    assert call("check", "blocks.h5").replace("blocks", "whole") == call("check", "whole.h5")


def test_features_of_ordinary_size_are_not_scaled():
    x = np.random.default_rng(0).normal(size=(100, 5))
    assert [scaling.fit(each) for each in (x, 5 + x, x > 0, 0 * x)] == [None] * 4


@pytest.mark.parametrize("shape", [(100, 8, 8), (100, 64)])
def test_pixels_are_centred_and_divided_by_255(shape):
    x = np.random.default_rng(0).integers(256, size=shape, dtype=np.uint8)
    scaled = scaling.fit(x).apply(x)
    assert scaled.dtype == np.float32
    np.testing.assert_allclose(scaled, (x - x.mean()) / 255, atol=1e-6)


@pytest.mark.parametrize("size", [1e-4, 1e4])
def test_the_columns_of_a_table_are_standardised_one_by_one(size):
    x = size * (np.random.default_rng(0).normal(size=(100, 3)) * [1, 1e-3, 0] + [0, 5, 7])
    scaled = scaling.fit(x).apply(x)
    np.testing.assert_allclose(scaled.mean(0), 0, atol=1e-5)
    np.testing.assert_allclose(scaled.std(0), [1, 1, 0], atol=1e-5)
