"""What a loop is told when its ranks train different weights, or leave out a rank's samples."""

import gc
import logging

import ml_dtypes
import numpy as np
import pytest
from click.testing import CliRunner
from mpi4py import MPI
from support.train_folders import shared

from hpcdist import DistributedOptimizer, Run
from hpcdist.checkpoint import PerRank
from hpcdist.checkpoint.tool.command import checkpoint
from hpcdist.models.layers import Linear
from hpcdist.models.model import Model
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import make
from hpcdist.parallel.pipeline.stage import stages_of
from hpcdist.train.settings.config import Config
from hpcdist.train.settings.config_warnings import setting_warnings

__all__ = ["shared"]

pytestmark = pytest.mark.mpi(min_size=2)

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1


@pytest.fixture(autouse=True)
def without_the_pipelines_of_other_tests():
    gc.collect()


def own(dtype=np.float32, size=3):
    return np.full(size, IS_LAST, dtype)


def warnings_of(folder, caplog, step=lambda run: None, **parts):
    """Return the step and the text of each drift warning of any rank."""
    run, found = Run(folder, save_every=1, **parts), []
    for _ in run.enumerate(range(4)):
        new = [record.getMessage() for record in caplog.records if record.name == "hpcdist.drift"][len(found) :]
        found += [(run.step, text) for text in new]
        step(run)
    return COMM.allreduce(found)


@pytest.mark.parametrize("dtype", ["f2", ">f8", "c8", ml_dtypes.bfloat16])
def test_the_first_save_that_finds_a_difference_names_it_once(shared, caplog, dtype):
    state = {"equal": np.zeros(3), "ragged": own(size=1 + COMM.rank), "w": np.zeros(3, dtype)}

    def step(run):
        state["w"][0] = IS_LAST * (run.step - 1)

    ((at, text),) = warnings_of(shared, caplog, step, state=state)
    assert at == 3
    assert "in state (such as state/w). Usually the initial weights were not broadcast" in text
    assert "getLogger('hpcdist.drift')" in text


def test_a_write_to_the_optimizers_weights_on_one_rank_is_found(shared, caplog):
    weights = {"w": np.zeros(3)}
    with DistributedOptimizer(COMM, weights, "sgd", 0.1) as optimizer:
        weights["w"] += IS_LAST
        ((_, text),) = warnings_of(shared, caplog, lambda run: optimizer.step({"w": own()}), optimizer=optimizer)
    assert "optimizer/parameters/w" in text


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
    assert not warnings_of(shared, caplog, **parts)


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
    assert not warnings_of(shared, caplog, weights=[*stages[COMM.rank].weights.values()])
    pipeline.close()


def test_the_logger_silences_it(shared, caplog):
    logging.getLogger("hpcdist.drift").setLevel("ERROR")
    try:
        assert not warnings_of(shared, caplog, weights=own())
    finally:
        logging.getLogger("hpcdist.drift").setLevel("NOTSET")


@pytest.mark.parametrize("only", ["weights", "equal"])
def test_an_export_says_whose_weights_it_wrote(shared, caplog, tmp_path, only):
    warnings_of(shared, caplog, weights=own(), equal=np.ones(2))
    result = CliRunner().invoke(checkpoint, ["export", str(shared), str(tmp_path / "w.npz"), "--only", only])
    assert result.exit_code == 0, result.output
    assert ("has the values of rank 0; the ranks differ in weights" in result.output) == (only == "weights")


@pytest.mark.parametrize("algorithm", ["ring", "shadowed", "shadowed:tree"])
def test_training_with_shadowed_warns(caplog, algorithm):
    is_shadowed = algorithm != "ring"
    assert ("samples are dropped" in str([*setting_warnings(Config(algorithm=algorithm), 99, 999)])) == is_shadowed
    DistributedOptimizer(COMM, [np.zeros(9)], "sgd", 0.1, algorithm=algorithm).close()
    assert caplog.text.count("samples are dropped") == (is_shadowed and COMM.rank == 0)
