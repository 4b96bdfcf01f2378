"""With a sharded optimizer, a module's forward pass overlaps the all-gather, and never reads a stale weight."""

import sys
from pathlib import Path

import pytest
import torch
from mpi4py import MPI
from support.delayed_gathers import compare_with_waiting, delayed_gathers
from support.training import train

from hpcdist.checkpoint import newest, read
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_root

pytestmark = pytest.mark.mpi(min_size=2)

FILE = Path(__file__).with_name("late_weights.py")


@pytest.fixture
def nodes(monkeypatch):
    """All ranks, each on a node of its own."""
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    if "torch._dynamo" in sys.modules:
        torch.compiler.reset()
    comm = MPI.COMM_WORLD.Dup()
    yield comm
    comm.Free()


def settings_of(model, data="data", **more):
    code = {"model": f"{FILE}:{model}", "data": f"{FILE}:{data}"}
    return code | {"batch": 8, "steps": 9, "bucket_bytes": 4, "checkpoint_every": 5, "weight_decay": 0.1} | more


def test_forward_pass_begins_before_the_later_weights_have_arrived(shared_folder, nodes):
    with delayed_gathers():
        assert len(train(shared_folder / "on", nodes, split=True, **settings_of("Overlapping"))) == 9
        with pytest.raises(AgreedError, match="only the embedding has been awaited"):
            train(shared_folder / "off", nodes, split=True, overlap_gather=False, **settings_of("Overlapping"))


@pytest.mark.parametrize(
    ("model", "more"),
    [
        ("Mixed", {"clip": 0.5}),
        ("Writing", {}),
        pytest.param("Unreported", {}, marks=pytest.mark.filterwarnings("ignore")),
        ("Base", {"precision": "bfloat16", "accumulate": 2}),
        ("Base", {"reproducible": True}),
    ],
)
def test_overlap_changes_no_bit(shared_folder, nodes, model, more):
    assert compare_with_waiting(shared_folder, nodes, **settings_of(model, **more)) == []


@pytest.mark.soak
@pytest.mark.parametrize("model", ["gpt2", "llama", "bert"])
def test_overlap_changes_no_bit_of_a_language_model(shared_folder, nodes, model, monkeypatch):
    monkeypatch.setitem(sys.modules, "kernels", None)  # Transformers would take our folder for its optional package
    assert compare_with_waiting(shared_folder, nodes, **settings_of(model, "labelled_tokens", optimizer="adamw")) == []


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize(
    ("model", "reason"),
    [
        ("UnseenInTraining", "a trial with NaN in the pending weights has changed the model's result"),
        ("UnseenAverage", "a trial with NaN in the pending weights has changed the model's result"),
        ("UnseenInNewBranch", "the model reads inner.weight in a way that cannot be intercepted"),
        ("UnseenLog", "the model reads inner.bias in a way that cannot be intercepted"),
        ("LateAlias", "the model keeps another tensor on the memory of inner.weight"),
        ("scripted", "the model uses TorchScript"),
        ("compiled", "the model uses torch.compile"),
        ("CompiledLater", "the model uses torch.compile"),
        ("ChannelsLast", "inner.weight is copied to channels last"),
    ],
)
def test_unsafe_module_waits_for_all_weights_and_says_so_once(shared_folder, nodes, model, reason):
    assert compare_with_waiting(shared_folder, nodes, **settings_of(model)) == [reason]


def test_a_data_set_that_reads_the_weights_waits_for_them(shared_folder, nodes):
    reasons = compare_with_waiting(shared_folder, nodes, **settings_of("taught", "distilled"))
    assert reasons == ["the data set reads the weights"]


def test_gradient_of_a_weight_that_was_not_awaited_stops_the_run_before_the_update(shared_folder, nodes):
    settings = settings_of("UnseenLater", split=True)
    expected = train(shared_folder / "waiting", nodes, overlap_gather=False, **settings)
    with (
        delayed_gathers(),
        pytest.raises(AgreedError, match=r"step 4.*inner.weight has got a gradient.*--no-overlap-gather"),
    ):
        train(shared_folder / "run", nodes, **settings)
    assert train(shared_folder / "run", nodes, overlap_gather=False, resume="auto", **settings) == expected


LOADED_ONCE = f"""
import runpy
WithPooler = runpy.run_path({str(FILE)!r})["WithPooler"]
LOADED = WithPooler().state_dict()

def model():
    module = WithPooler()
    module.load_state_dict(LOADED, assign=True)
    return module
"""


def test_the_trials_leave_alone_the_tensors_that_a_file_has_loaded_once(shared_folder, nodes):
    file = shared_folder / "loaded_once.py"
    on_root(nodes, lambda: file.write_text(LOADED_ONCE))
    assert len(train(shared_folder / "run", nodes, split=True, **settings_of("") | {"model": f"{file}:model"})) == 9
    stored = read(newest(shared_folder / "run/checkpoints")[0])
    assert [array.item() for name, array in stored.items() if name.endswith("passes")] == [9]
