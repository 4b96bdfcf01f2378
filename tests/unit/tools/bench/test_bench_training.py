"""The formulas of the benchmarks that train: `training`, `asynchrony` and `faults`."""

import math

import pytest

from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.tools.bench import asynchrony, faults, training
from hpcdist.tools.bench.harness.processes import ProcessError
from hpcdist.tools.bench.harness.training_runs import accuracy_columns
from hpcdist.train.output.log import Row


@pytest.mark.parametrize(
    ("accuracies", "baseline", "columns"),
    [
        ([0.52, 0.72, 0.92], [0.5, 0.7, 0.9], [72, 2, 2]),
        ([0.79, 0.87], [0.8, 0.9], [83, -2, -8.31]),
        ([0.5], [0.5], [50, 0, "-"]),
    ],
)
def test_accuracies_are_paired_by_seed(accuracies, baseline, columns):
    assert [*accuracy_columns(accuracies, baseline).values()] == columns


@pytest.mark.parametrize("factor", [1 / 8, 1, 4])
def test_tuning_finds_the_best_rate_on_held_out_data(factor):
    best = factor * OPTIMIZERS["lars"].rate

    def train(settings):
        assert settings["validation"] > 0
        return training.Trained(1, 1.0, 0.0, -abs(math.log(settings["learning_rate"] / best)))

    assert training.tuned_rate(train, {"optimizer": "lars"}) == best


@pytest.mark.parametrize(("target", "seconds"), [(0.25, 5), (0.5, 10), (0.8, 17.5), (0.95, None)])
def test_the_time_to_a_target_is_interpolated_up_to_its_first_crossing(target, seconds):
    run = asynchrony.Trained([(10, 0.5), (20, 0.9), (30, 0.6), (40, 0.9)], nbytes=0)
    assert run.seconds_to(target) == pytest.approx(seconds)


@pytest.mark.parametrize(("step", "loss"), [(1, 0.5), (3, 0.5), (2, math.nan)])
def test_a_recovery_that_repeats_skips_or_ruins_a_step_is_refused(step, loss):
    first = Row(1, 1, 0.5, 0.5, 0.1, 24, 0.01)
    faults.check_log([first])
    with pytest.raises(ProcessError, match="row 2 of the log"):
        faults.check_log([first, Row(step, 1, loss, 0.5, 0.1, 24, 0.01)])
