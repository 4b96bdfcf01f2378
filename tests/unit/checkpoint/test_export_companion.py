"""An export carries or states what the predictions need, without further arrays."""

import json
import os
from pathlib import Path

import h5py
import numpy as np
import pytest
from click.testing import CliRunner
from mpi4py import MPI
from safetensors.numpy import load_file

from hpcdist.checkpoint import Store
from hpcdist.checkpoint.extra_state import decode, encode
from hpcdist.cli.main import main

ARRAYS = {"parameters/weight": np.ones((2, 3), np.float32), "buffers/mean": np.zeros(3, np.float32)}
SCALINGS = {"input_scaling": {"offset": [1.5], "factor": [0.1]}, "target_scaling": {"offset": [7.0], "factor": [2.0]}}
TABLE = {"classes": ["no", "yes"], "columns": ["a", "b", "c"], "encoding": {"width": 4}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def export(file, facts, *flags, arrays=ARRAYS, code=0):
    step = len([*Path().glob("saved/step-*")]) + 1
    with Store(MPI.COMM_SELF, Path("saved")) as store:
        store.save(step, arrays, facts)
    result = CliRunner().invoke(main, ["checkpoint", "export", "saved", file, *flags])
    assert result.exit_code == code, (result.output, result.exception)
    return result.output


@pytest.mark.parametrize("file", ["m.h5", "m.npz", "m.pt", "m.safetensors"])
def test_scalings_table_and_buffers_are_carried(file):
    if file == "m.pt":
        pytest.importorskip("torch")
    said = export(file, {**SCALINGS, "data": {"path": "t.csv", **TABLE}})
    assert json.loads(Path(f"{file}.json").read_text()) == {"hpcdist_export": 1, "step": 1, **SCALINGS, **TABLE}
    for advice in ("(x - offset) * factor", "output / factor + offset", "classes[i]", ", buffers/mean, "):
        assert advice in said
    assert f"{file} lacks buffers/mean" in export(file, {"data": {}}, "--only", "parameters")


def test_scaling_of_an_earlier_export_does_not_stay():
    export("m.npz", {**SCALINGS, "data": {}})
    assert "also need" not in export("m.npz", {"data": {"classes": 2}}, "--only", "*")
    assert not Path("m.npz.json").exists()
    Path("m.npz.json").write_text('{"mine": 1}')
    export("m.npz", {})
    assert Path("m.npz.json").read_text() == '{"mine": 1}'


def test_safetensors_follows_the_umask():
    before = os.umask(0o027)
    try:
        export("m.safetensors", {})
    finally:
        os.umask(before)
    assert Path("m.safetensors").stat().st_mode & 0o777 == 0o640
    assert [*load_file("m.safetensors")] == ["buffers/mean", "parameters/weight"]


def test_name_that_safetensors_reserves_is_refused():
    said = export("m.safetensors", {}, "--only", "*", arrays={"__metadata__": np.ones(2)}, code=2)
    assert "reserves the name __metadata__" in said
    assert not Path("m.safetensors").exists()


def test_extra_state_is_in_the_state_dict_or_next_to_it():
    torch = pytest.importorskip("torch")
    from safetensors.torch import load_file as load_tensors

    tensor, plain = torch.tensor(1.5, dtype=torch.bfloat16), {"steps": (3, float("inf"))}
    extra = {"a._extra_state": encode(tensor), "_extra_state": encode(plain)}
    facts = {"data": {}, "state_dict": {"weight": "parameters/weight"}, "extra_state": extra}
    assert "also need" not in export("m.pt", facts)
    assert "extra_state.decode" in export("m.safetensors", facts)
    carried = json.loads(Path("m.safetensors.json").read_text())["extra_state"]
    assert [*carried] == ["_extra_state"]
    pickled = torch.load("m.pt", weights_only=True)
    for state in pickled, load_tensors("m.safetensors") | {"_extra_state": decode(carried["_extra_state"])}:
        assert sorted(state) == ["_extra_state", "a._extra_state", "weight"]
        assert (repr(state["a._extra_state"]), state["_extra_state"]) == (repr(tensor), plain)


@pytest.mark.parametrize("file", ["m.pt", "m.safetensors"])
@pytest.mark.parametrize("group", ["model", "all/0"])
def test_a_nested_state_exports_the_extra_state_of_its_module(file, group):
    torch = pytest.importorskip("torch")
    module = {
        "weight": torch.ones(2),
        "_extra_state": {"best": float("inf"), "scales": (torch.full((2,), 3, dtype=torch.bfloat16), 5)},
        "a._extra_state": 7,
        "b._extra_state": torch.arange(3),
        "c._extra_state": None,
    }
    export(file, {}, "--only", group, arrays={"model": module, "all": [module]})
    if file == "m.pt":
        loaded = torch.load(file, weights_only=True)
    else:
        loaded = {key: torch.from_numpy(values) for key, values in load_file(file).items()}
        carried = json.loads(Path(f"{file}.json").read_text())["extra_state"]
        loaded |= {key: decode(each) for key, each in carried.items()}
    torch.testing.assert_close(loaded, module, rtol=0, atol=0)


def test_the_numbers_of_a_nested_state_are_carried():
    export("m.npz", {}, arrays={"weights": np.ones(3), "bias": 0.5, "scale": np.float64(2), "classes": ["a", "b"]})
    values = json.loads(Path("m.npz.json").read_text())["values"]
    assert values == {"bias": 0.5, "scale": 2, "classes/0": "a", "classes/1": "b"}


def test_the_parts_beside_the_parameters_are_named():
    said = export("m.npz", {}, arrays={"parameters": np.ones(3), "intercept": np.ones(1)})
    assert "--only selects another part: intercept" in said


@pytest.mark.parametrize("file", ["m.h5", "m.npz"])
def test_bfloat16_is_widened_for_a_format_that_lacks_it(file):
    torch = pytest.importorskip("torch")
    export(file, {}, arrays={"model": {"w": torch.tensor([[-0.5, 3.0]]).bfloat16(), "b": torch.tensor(2.0).bfloat16()}})
    with h5py.File(file) if file == "m.h5" else np.load(file) as arrays:
        assert arrays["model/w"].dtype == np.float32
        assert (arrays["model/w"][()].tolist(), arrays["model/b"][()]) == ([[-0.5, 3.0]], 2.0)
