"""The safeguards that all public entries share, and those that keep good checkpoints."""

import gc
import importlib
import importlib.util
import inspect
import re
import signal

import numpy as np
import pytest
from mpi4py import MPI
from support.pages import ROOT

import hpcdist
from hpcdist.checkpoint import Store, committed, require_finite
from hpcdist.checkpoint.partner import PartnerCopies
from hpcdist.mpi import world

pytestmark = pytest.mark.mpi
WORLD = MPI.COMM_WORLD


def public_entries():
    """Yield the public functions and classes with an argument `comm`. Of `mpi.world`, only `world` is public."""
    for name in re.findall(r"^\| `(hpcdist[\w.]*)`", (ROOT / "docs/limitations.md").read_text(), re.MULTILINE):
        if name == world.__name__ or ("adapters" in name and not importlib.util.find_spec("torch")):
            continue
        module = importlib.import_module(name)
        own = [key for key, value in vars(module).items() if getattr(value, "__module__", "") == name]
        for key in getattr(module, "__all__", own):
            entry = getattr(module, key)
            function = entry.__init__ if inspect.isclass(entry) else entry
            if key[0] != "_" and callable(function) and "comm" in inspect.signature(function).parameters:
                yield entry


def test_every_public_entry_guards_its_communicator(monkeypatch):
    class Guarded(BaseException):
        pass

    def interrupt():
        raise Guarded

    entries = [*public_entries()]
    assert {hpcdist.allreduce, hpcdist.explicit.ring_all_gather, Store} < {*entries}
    monkeypatch.setattr(world, "abort_on_error", interrupt)
    comm = MPI.COMM_SELF.Dup()
    for entry in entries:
        required = [
            name
            for name, parameter in inspect.signature(entry).parameters.items()
            if parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD
        ]
        with pytest.raises(Guarded):
            entry(**dict.fromkeys(required, np.ones(1)) | {"comm": comm})
    comm.Free()


@pytest.fixture
def directory(tmp_path):
    return WORLD.bcast(tmp_path)


@pytest.mark.parametrize("shard", [False, True])
@pytest.mark.parametrize("gradient", [np.nan, 1e30])  # the square of 1e30 overflows, and the weights stay finite
def test_diverged_optimizer_is_not_saved_and_can_roll_back(directory, shard, gradient):
    weights = {"w": np.ones(99, np.float32)}
    optimizer = hpcdist.DistributedOptimizer(WORLD, weights, "adam", 0.1, shard=shard)

    def state():
        return {"training": optimizer.state_dict(), "best": np.array([np.inf, np.nan])}

    with optimizer, Store(WORLD, directory, keep=1) as store:
        store.save(1, state(), {})
        optimizer.step({"w": np.array([*[1] * 98, gradient], np.float32)})
        with pytest.raises(hpcdist.AgreedError, match="training diverged"):
            store.save(2, state(), {})
        restored = state()
        assert store.restore_newest(restored).step == 1
        optimizer.load_state_dict(restored["training"])
        store.save(2, state(), {})
        assert store.restore_newest(state()).step == 2
    assert (weights["w"] == 1).all()


def test_partner_copies_refuse_a_declared_view_but_allow_its_mask(directory):
    flat = np.array([-np.inf, 1, 2, np.nan])
    require_finite(flat[:3])
    gc.collect()
    copies = PartnerCopies(WORLD, "key", directory)
    copies.save(1, {"declared": flat[:2], "other": flat[3:]}, {})
    flat[1] = np.nan
    with pytest.raises(hpcdist.AgreedError, match="declared is not finite"):
        copies.save(2, {"declared": flat[:2]}, {})
    assert copies.newest().step == 1
    copies.close()


def test_new_store_keeps_the_save_of_one_that_is_still_open(directory):
    with Store(WORLD, directory) as first:
        first.save(1, {"x": np.ones(1 << 20)}, {})
        Store(WORLD, directory).close()
        assert committed(directory)


def test_all_ranks_learn_of_one_ranks_signal():
    handler = signal.getsignal(signal.SIGTERM)
    with hpcdist.StopSignal(WORLD) as stop:
        assert not stop.received()
        if WORLD.rank == WORLD.size - 1:
            signal.raise_signal(signal.SIGTERM)
        assert stop.received()
    assert signal.getsignal(signal.SIGTERM) is handler
