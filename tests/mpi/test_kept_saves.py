"""A save stores all that it gets or refuses, and a run never starts over beside the checkpoints that it was given."""

import shutil
from contextlib import nullcontext

import numpy as np
import pytest
from click.testing import CliRunner

import hpcdist
from hpcdist.checkpoint import PerRank, Store, newest, read
from hpcdist.checkpoint.nested import MOST_LEVELS
from hpcdist.checkpoint.partner import PartnerCopies
from hpcdist.checkpoint.tool.command import checkpoint
from hpcdist.errors import AgreedError
from hpcdist.train.run import train

pytestmark = pytest.mark.mpi
X = np.arange(4.0)


@pytest.fixture
def folder(comm, tmp_path):
    yield comm.bcast(tmp_path)
    comm.Barrier()


def save(comm, directory, step=10):
    with Store(comm, directory) as store:
        store.save(step, {"x": X})


def test_keys_may_have_any_order_on_each_rank_and_in_a_repeated_save(comm, folder):
    def state(reverse):
        def ordered(**items):
            return dict(sorted(items.items(), reverse=bool(reverse % 2)))

        own = PerRank(ordered(seed=comm.rank, noise=X * comm.rank))
        return ordered(a=X, b=2 * X, inner=[ordered(c=3 * X, d=4 * X, epoch=7)], own=own)

    with Store(comm, folder) as store:
        store.save(1, state(comm.rank), {"a": 1, "loss": np.nan})
        store.save(1, state(comm.rank + 1), {"loss": np.nan, "a": 1})
        restored = dict.fromkeys(state(comm.rank))
        store.restore_newest(restored)
        with pytest.raises(AgreedError, match="already exists"):
            store.save(1, state(0) | {"inner": [{"epoch": 8, "d": 4 * X, "c": 3 * X}]})
    assert (restored["b"][1], restored["inner"][0]["c"][1], restored["inner"][0]["d"][1]) == (2, 3, 4)
    assert restored["own"].values["seed"] == comm.rank


def test_repeated_save_after_a_resume_stores_its_metadata(comm, folder):
    save(comm, folder)
    with Store(comm, folder) as store:
        state = {"x": np.zeros(4)}
        store.save(store.restore_newest(state).step, state, {"score": 0.5})
        assert store.newest()[0].metadata == {"score": 0.5}
        store.save(11, state)


def test_repeated_save_cannot_remove_a_mask(comm, folder):
    with Store(comm, folder) as store:
        store.save(1, {"x": np.ma.masked_equal(X, 1)})
        with pytest.raises(AgreedError, match="already exists"):
            store.save(1, {"x": X})


@pytest.mark.parametrize("time", [np.datetime64(5, "ns"), np.timedelta64(5, "ns"), np.timedelta64(5, "Y")])
def test_a_time_in_the_metadata_is_refused(comm, folder, time):
    with Store(comm, folder) as store, pytest.raises(AgreedError, match="but began is not"):
        store.save(1, {"x": X}, {"began": [time]})


def test_nesting_has_a_limit_and_a_cycle_is_refused_by_name(comm, folder):
    deep = 5
    for _ in range(MOST_LEVELS - 1):
        deep = {"k": deep}
    cycle = {}
    cycle["again"] = [PerRank(cycle)]
    with Store(comm, folder / "store") as store:
        for _ in range(2):
            store.save(1, {"deep": deep}, {"deep": deep})
        restored = {"deep": None}
        assert store.restore_newest(restored).metadata == restored == {"deep": deep}
        for arguments in ([{"deep": [deep]}], [{"x": X}, {"deep": [deep]}]):
            with pytest.raises(AgreedError, match=r"deep/0/k/.* nested at most 100 deep"):
                store.save(2, *arguments)
        with pytest.raises(AgreedError, match="loop/again/0 cannot be saved: it is a container that holds itself"):
            store.save(2, {"loop": cycle})
    with pytest.raises(AgreedError, match="holds itself"):
        hpcdist.Run(folder / "run", comm=comm, loop=cycle)


def test_partner_copies_take_any_order_and_refuse_masks_and_differences(comm, folder):
    copies = PartnerCopies(comm, "key", folder)
    copies.save(1, dict(sorted({"a": X, "b": 2 * X}.items(), reverse=bool(comm.rank))), {})
    with pytest.raises(AgreedError, match="a: partner copies hold no masks"):
        copies.save(2, {"a": np.ma.masked_equal(X, 1)}, {})
    if comm.size > 1:
        with pytest.raises(AgreedError, match="a differs between rank 0 and rank 1"):
            copies.save(2, {"a": X + comm.rank}, {})
    restored = {"a": np.zeros(4), "b": np.zeros(4)}
    copies.restore(copies.newest(), restored)
    copies.close()
    assert [*restored["a"], *restored["b"]] == [*X, *(2 * X)]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("checkpoints/step-00000010", "names one checkpoint"),
        ("checkpoints/step-00000005", "names one checkpoint"),
        ("checkpoints/step-00000010/more", "lies inside one checkpoint"),
        (".", "has its checkpoints in"),
    ],
)
def test_path_that_misses_the_checkpoints_is_refused_before_any_write(comm, folder, given, message):
    save(comm, folder / "run/checkpoints")
    before = sorted(folder.rglob("*"))
    path = folder / "run" / given
    settings = {"data": "digits", "resume": "auto"}
    entries = [
        lambda: Store(comm, path),
        lambda: hpcdist.Run(path, comm=comm, x=X.copy()),
        lambda: train(comm, settings | {"out": str(folder / "new"), "checkpoint_dir": str(path)}),
        lambda: newest(path),
    ]
    for entry in entries:
        with pytest.raises((AgreedError, ValueError), match=message):
            entry()
    with pytest.raises(AgreedError, match=r"--out: .* (checkpoint, but|holds checkpoints)"):
        train(comm, settings | {"out": str(folder / "run" / given.replace(".", "checkpoints"))})
    assert sorted(folder.rglob("*")) == before


def test_other_stores_and_another_programs_manifest_are_no_obstacle(comm, folder):
    if comm.rank == 0:
        (folder / "manifest.json").write_text('{"name": "a web page"}')
    for name in ("best", "first/checkpoints", "step-00000001", "step-00000002"):
        save(comm, folder / "runs" / name)
    save(comm, folder / "runs/first/best")
    save(comm, folder / "other/best")
    save(comm, folder / "other")
    assert read(newest(folder / "other")[0])["x"].tolist() == [*X]


def test_renamed_checkpoint_is_named_as_the_cause(comm, folder):
    save(comm, folder, 2)
    if comm.rank == 0:
        shutil.move(folder / "step-00000002", folder / "step-00000006")
    with pytest.raises(AgreedError, match="was renamed, and holds step 2; rename it to step-00000002"):
        save(comm, folder, 4)


def test_training_does_not_number_its_checkpoints_after_a_renamed_one(comm, folder):
    settings = {"data": "digits", "out": str(folder), "resume": "auto"}
    train(comm, settings | {"steps": 2})
    if comm.rank == 0:
        shutil.move(folder / "checkpoints/step-00000002", folder / "checkpoints/step-00000006")
    with pytest.raises(AgreedError, match="was renamed, and holds step 2"):
        train(comm, settings | {"steps": 4})


@pytest.mark.mpi(min_size=2)
def test_export_of_weights_that_differ_needs_a_rank(comm, folder, tmp_path):
    def export(*options):
        return CliRunner().invoke(checkpoint, ["export", str(folder / "run"), str(tmp_path / "w.npz"), *options])

    own = {"small": X + comm.rank, "large": np.full(10_000, comm.rank), f"stage{comm.rank}": X.copy()}
    own = {name: array.astype(int) for name, array in own.items()}
    run = hpcdist.Run(folder / "run", comm=comm, model=own, equal=X.copy())
    for _ in run.enumerate(range(1)):
        pass
    refused = export()
    assert refused.exit_code
    assert "the ranks differ in model/small" in refused.output
    assert export("--only", "equal").exit_code == 0
    assert export("--rank", str(comm.size)).exit_code
    assert export("--rank", str(comm.rank)).exit_code == 0
    with np.load(tmp_path / "w.npz") as exported:
        np.testing.assert_equal({**exported}, {f"model/{name}": array for name, array in own.items()})


@pytest.mark.parametrize("codec", ["topk:0.1", "float16", ""])
def test_a_kept_state_is_refused_while_its_residuals_are_outdated(comm, folder, codec):
    optimizer = hpcdist.DistributedOptimizer(comm, {"w": np.zeros(200, np.float32)}, "sgd", 0.1, codec=codec)
    kept = optimizer.state_dict()
    has_residuals = any(name.startswith("codec/") for name in kept)
    with optimizer, Store(comm, folder) as store:
        store.save(0, kept)
        optimizer.step({"w": np.arange(200, dtype=np.float32)})
        with pytest.raises(AgreedError, match=r"state_dict\(\) anew") if has_residuals else nullcontext():
            store.save(1, {"optimizer": kept})
        store.save(2, optimizer.state_dict())
        store.restore_newest(kept)
        optimizer.load_state_dict(kept)
        store.save(3, kept)
    assert has_residuals == (codec == "topk:0.1")
