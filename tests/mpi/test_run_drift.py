"""What a loop is told when its ranks train different weights, or leave out a rank's samples."""

import gc

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI
from support.train_folders import shared

from hpcdist import ArgumentError, DistributedOptimizer, Run
from hpcdist.checkpoint import PerRank, committed
from hpcdist.models.layers import Linear
from hpcdist.models.model import Model
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import make
from hpcdist.parallel.pipeline.stage import stages_of

__all__ = ["shared"]

pytestmark = pytest.mark.mpi(min_size=2)

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1


@pytest.fixture(autouse=True)
def without_the_pipelines_of_other_tests():
    gc.collect()


def own(dtype=np.float32, size=3):
    return np.full(size, IS_LAST, dtype)


def warnings_of(folder, caplog, step=lambda run: None, save_every=1, **parts):
    """Return the drift warnings of all ranks."""
    run = Run(folder, save_every=save_every, **parts)
    for _ in run.enumerate(range(4)):
        step(run)
    return COMM.allreduce([text for text in caplog.messages if "drifted apart" in text])


def saved(folder):
    return COMM.bcast([path.name for path in committed(folder)])


@pytest.mark.parametrize("dtype", ["f2", ">f8", "c8", ml_dtypes.bfloat16])
def test_the_first_save_that_finds_a_difference_is_the_last(shared, caplog, dtype):
    state = {"ragged": own(size=1 + COMM.rank), "w": np.zeros(3, dtype)}

    def step(run):
        state["w"][:2] = 1, IS_LAST * (run.step - 1)

    with pytest.raises(ArgumentError, match=r'(?s)in state \(such as state/w\). Usually.*may_differ=\["state"\]'):
        warnings_of(shared, caplog, step, state=state)
    assert saved(shared)[-1] == "step-00000002"


def test_other_initial_weights_are_refused_after_one_step_unless_they_are_broadcast(shared, caplog):
    state = {"w": own(), "b": np.zeros(2)}
    with pytest.raises(ArgumentError, match="such as state/w"):
        warnings_of(shared, caplog, lambda run: np.add(state["w"], 1, out=state["w"]), 99, state=state)
    assert not saved(shared)
    assert not warnings_of(shared / "broadcast", caplog, lambda run: COMM.Bcast(state["w"]), 99, state=state)


def test_a_sum_of_each_rank_beside_equal_weights_draws_only_a_warning(shared, caplog):
    total = np.zeros(3)
    (text,) = warnings_of(shared, caplog, lambda run: np.add(total, own() + 1, out=total), w=np.zeros(3), total=total)
    assert "drifted apart in total" in text


def test_a_bias_whose_gradient_is_not_reduced_is_refused(shared):
    w, b = np.zeros(3), np.zeros(3)
    run = Run(shared, w=w, b=b)

    def train(w, b):
        for _ in run.enumerate(range(3)):
            w -= 0.1 * COMM.allreduce(own())
            b -= 0.1 * (own() + 1)

    with pytest.raises(ArgumentError, match="drifted apart in b"):
        train(w, b)


def test_an_error_that_each_rank_feeds_back_draws_only_a_warning(shared, caplog):
    w, error = np.zeros(3), np.zeros(3)
    run = Run(shared, w=w, error=error)
    for _ in run.enumerate(range(3)):
        w -= 0.1 * COMM.allreduce(own())
        error -= own() + 1
    assert ("drifted apart in error" in caplog.text) == (COMM.rank == 0)


def test_one_differing_array_among_the_parameters_is_refused(shared, caplog):
    params = {"w": np.zeros(3), "b": np.zeros(3)}
    with pytest.raises(ArgumentError, match="such as params/b"):
        warnings_of(shared, caplog, lambda run: np.add(params["b"], own() + 1, out=params["b"]), params=params)


def test_a_write_to_the_optimizers_weights_on_one_rank_is_found(shared, caplog):
    weights = {"w": np.zeros(3)}
    with DistributedOptimizer(COMM, weights, "sgd", 0.1) as optimizer:
        weights["w"] += IS_LAST
        with pytest.raises(ArgumentError, match="optimizer/parameters/w"):
            warnings_of(shared, caplog, lambda run: optimizer.step({"w": own()}), optimizer=optimizer)


def test_known_differences_draw_no_warning(shared, caplog):
    parts = {
        "values": {"total": own()},
        "hidden": PerRank(own()),
        "nested": {"state": PerRank({"h": own()})},
        "order": own(np.int64),
        "ragged": own(size=1 + COMM.rank),
        "only_here": own() if COMM.rank == 0 else None,
        "rng": np.random.default_rng(COMM.rank),
        "net": {"bn1.running_mean": own(), "batch_stats": {"bn": {"var": own()}}},
        "residuals": [own()],
    }

    def step(run):
        for array in (run.values.total, parts["order"], parts["net"]["bn1.running_mean"], *parts["residuals"]):
            array += 1

    assert not warnings_of(shared, caplog, step, data=own(), **parts)


@pytest.mark.parametrize("settings", [{"shard": True}, {"codec": "topk:0.1"}, {"codec": "powersgd:1"}], ids=str)
def test_shards_and_codecs_draw_no_warning(shared, caplog, settings):
    rng = np.random.default_rng(COMM.rank)
    with DistributedOptimizer(COMM, [np.zeros((9, 9), np.float32)], "adam", 0.1, **settings) as optimizer:
        assert not warnings_of(shared, caplog, lambda run: optimizer.step([rng.random((9, 9))]), optimizer=optimizer)


def test_pipeline_stages_of_one_shape_draw_no_warning(shared, caplog):
    model = Model(*(Linear(f"w{number}", f"b{number}", 2, 2) for number in range(COMM.size)))
    order = make("1f1b", COMM.size, COMM.size)
    stages = stages_of(model, model.initialize(seed=0), order, COMM.rank)
    pipeline = Pipeline(COMM, order, stages)
    weights = [*stages[COMM.rank].weights.values()]
    assert not warnings_of(shared, caplog, lambda run: weights[0].fill(COMM.rank + 1), weights=weights)
    pipeline.close()


def test_parts_may_differ_on_purpose(shared, caplog):
    weights = own()
    assert not warnings_of(shared, caplog, lambda run: weights.fill(COMM.rank + 1), w=weights, may_differ=["w"])


@pytest.mark.parametrize("save_every", [5, 99], ids=["in the loop", "at its end"])
def test_a_relaunch_fails_as_the_save_did_unless_the_parts_may_differ(shared, save_every):
    def launch(**options):
        w = np.zeros(3)
        run = Run(shared, save_every=save_every, w=w, **options)
        for i, _ in run.enumerate(range(6)):
            w += (i < 5) + IS_LAST * (i == 3)
        return w[0]

    for message in ("^the ranks", r"^in .*step-0000000[56], the ranks"):
        with pytest.raises(ArgumentError, match=message + " have drifted apart in w"):
            launch()
    assert launch(may_differ=["w"]) == 5 + IS_LAST
