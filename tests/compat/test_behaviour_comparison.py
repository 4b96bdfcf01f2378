"""The comparison of `make release-behaviour` notices differences, and accepts rounding and additions."""

import h5py
import numpy as np
import pytest
from release_behaviour.comparison import Comparison, is_corrected
from release_behaviour.results import read_files
from release_behaviour.scenario import run
from release_behaviour.sides import compare_folders


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("true", "echo refused >&2; exit 2", ["exit code: 0 -> 2: refused"]),
        ("touch a.png", "touch b.png", ["a.png: is gone"]),
        ("echo test accuracy 96.00", "echo test accuracy 32.00", ["printed test accuracy[0]: 96.00 -> 32.00"]),
        ("echo test loss 0.1234", "echo the test loss 0.1235", []),
        ("echo [0.5] > a.json", "echo [NaN] > a.json", ["a.json[0]: 0.5 -> nan"]),
        ("echo [1,2] > a.json", "echo [1] > a.json", ["a.json: 2 entries -> 1"]),
        ("echo {} > a.json", "echo { > a.json", ["a.json: {} -> unreadable"]),
        ("echo seed=100000 > a.toml", "echo seed=100001 > a.toml", ["a.toml seed: 100000 -> 100001"]),
        ("echo seconds=1 > a.toml", "echo time=1 > a.toml", ["a.toml seconds: is gone"]),
        ("echo 'loss\n0.5' > a.csv", "echo 'loss\n0.501' > a.csv", ["a.csv[0] loss: 0.5 -> 0.501"]),
        ("echo 'loss,seconds\n0.5,1' > a.csv", "echo 'new,loss,seconds\n1,0.500001,9' > a.csv", []),
    ],
)
def test_exit_codes_scores_and_text_files_are_compared(tmp_path, old, new, expected):
    for side, command in {"old": old, "new": new}.items():
        (tmp_path / side).mkdir()
        run(command, tmp_path / side, tmp_path)
    assert compare_folders(old, tmp_path / "old", tmp_path / "new", Comparison()) == expected


@pytest.mark.parametrize(
    ("new", "same_bits", "expected"),
    [
        ([[1e9, 1]], True, []),
        ([[1e9, 1.000001]], False, []),
        ([[1e9, 1.000001]], True, ["other bits"]),
        ([[1e9, 1.5]], False, ["values differ by up to 0.5"]),
        ([[1e9, np.nan]], False, ["values differ by up to nan"]),
        ([1e9, 1], False, ["float64(1, 2) -> float64(2,)"]),
    ],
)
def test_arrays_are_compared(tmp_path, new, same_bits, expected):
    contents = []
    for values in ([[1e9, 1]], new):
        np.savez(tmp_path / "step-1.npz", x=values)
        with h5py.File(tmp_path / "step-1.h5", "w") as file:
            file["group/x"] = values
        contents.append(read_files(tmp_path))
    lines = [f"{place}: {text}" for place in ("step-1.h5 group x", "step-1.npz x") for text in expected]
    assert list(Comparison(same_bits=same_bits).differences(*contents)) == lines


def test_measurements_must_keep_their_keys():
    differences = Comparison(only_keys=True).differences([{"time": 1, "busbw": 2}], [{"time": 3}, {"time": 4}])
    assert list(differences) == ["[0] busbw: is gone"]


def test_a_correction_covers_only_what_it_names():
    corrections = [{"scenario": "codes", "command": "train", "difference": "loss", "reason": "It was wrong."}]
    assert is_corrected(corrections, "0-codes", "hpcdist train", "loss: 1 -> 2")
    assert not is_corrected(corrections, "1-times", "hpcdist train", "loss: 1 -> 2")
    assert not is_corrected(corrections, "0-codes", "hpcdist evaluate", "loss: 1 -> 2")
    assert not is_corrected(corrections, "0-codes", "hpcdist train", "steps: 1 -> 2")
