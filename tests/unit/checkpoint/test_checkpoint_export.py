"""`hpcdist checkpoint export` to every file format."""

from __future__ import annotations

import sys
from pathlib import Path

import h5py
import numpy as np
import pytest
from checkpoint_tool import _small_pieces, arrays, failed, flip_row, good, save
from safetensors.numpy import load_file

from hpcdist.checkpoint.tool import export as exporting

__all__ = ["_small_pieces"]  # fixtures


@pytest.mark.parametrize("writers", [1, 3])
def test_parameters_are_exported_to_hdf5(tmp_path: Path, writers: int) -> None:
    path = save(tmp_path, writers=writers)
    text = good("export", path, tmp_path / "out" / "p.h5")
    assert text.endswith("p.h5: parameters, 1.953 KiB, from step 1\n")
    with h5py.File(tmp_path / "out" / "p.h5", locking=False) as file:
        assert list(file) == ["parameters"]
        np.testing.assert_array_equal(file["parameters"][:], arrays()["parameters"], strict=True)


def test_all_arrays_are_exported_to_hdf5(tmp_path: Path) -> None:
    good("export", save(tmp_path, writers=3), tmp_path / "p.h5", "--only", "*")
    with h5py.File(tmp_path / "p.h5", locking=False) as file:
        for name, values in arrays().items():
            np.testing.assert_array_equal(np.array(file[name][()]), values, strict=True)


def test_all_arrays_are_exported_to_npz(tmp_path: Path) -> None:
    values = arrays() | {"file": np.arange(3)}  # a name that numpy.savez rejects
    good("export", save(tmp_path, writers=3, values=values), tmp_path / "p.npz", "--only", "*")
    with np.load(tmp_path / "p.npz") as found:
        assert set(found) == set(values)
        for name in values:
            np.testing.assert_array_equal(found[name], values[name], strict=True)


def test_parameters_are_exported_to_torch(tmp_path: Path) -> None:
    torch = pytest.importorskip("torch")
    values = arrays() | {"big": np.arange(3, dtype=">f4")}
    good("export", save(tmp_path, writers=3, values=values), tmp_path / "p.pt", "--only", "*")
    found = torch.load(tmp_path / "p.pt", weights_only=True)
    assert set(found) == set(values)
    for name in values:
        np.testing.assert_array_equal(found[name].numpy(), values[name].astype(values[name].dtype.newbyteorder("=")))


def test_parameters_are_exported_to_safetensors(tmp_path: Path) -> None:
    good("export", save(tmp_path, writers=3, values=arrays()), tmp_path / "p.safetensors")
    found = load_file(tmp_path / "p.safetensors")
    assert [*found] == ["parameters"]
    np.testing.assert_array_equal(found["parameters"], arrays()["parameters"], strict=True)


def test_export_to_pt_reports_missing_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    assert "writing .pt needs torch" in failed("export", save(tmp_path), tmp_path / "p.pt")


def test_export_rejects_unknown_arrays_and_suffixes(tmp_path: Path) -> None:
    path = save(tmp_path)
    text = failed("export", path, tmp_path / "p.h5", "--only", "weights", code=2)
    assert "no array of" in text
    assert "layers/0/weight" in text
    assert "must end in one of .h5, .npz, .pt" in failed("export", path, tmp_path / "p.txt", code=2)


@pytest.mark.parametrize("suffix", [".h5", ".npz"])
def test_a_damaged_checkpoint_is_not_exported_over_a_file(tmp_path: Path, suffix: str) -> None:
    path, file = save(tmp_path / "a"), tmp_path / f"p{suffix}"
    file.write_text("as before")
    flip_row(path, "parameters", 499)
    assert "rows 400 to 499 of parameters" in failed("export", path, file)
    assert file.read_text() == "as before"
    assert sorted(each.name for each in tmp_path.iterdir()) == ["a", file.name]


def test_every_suffix_has_a_test() -> None:
    assert list(exporting.WRITERS) == [".h5", ".npz", ".pt", ".safetensors"]
