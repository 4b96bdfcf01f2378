"""Tables of correlated measurements train with the defaults."""

from pathlib import Path

import numpy as np
import pytest
from train_commands import *  # noqa: F403
from train_commands import hpcdist
from training import summary


@pytest.mark.parametrize(("correlated", "is_lowered"), [(0, False), (24, True)])
def test_the_rate_is_lowered_only_where_a_regression_would_diverge(folder, correlated, is_lowered):
    luck = np.random.default_rng(0)
    size = luck.lognormal(size=400)
    columns = [size, *(size * luck.normal(100, 3, 400) for _ in range(correlated)), 40 * size + luck.normal(size=400)]
    header = ",".join([*(f"x{number}" for number in range(correlated + 1)), "price"])
    np.savetxt("t.csv", np.column_stack(columns), "%.3f", ",", header=header, comments="")
    output = hpcdist("train --data t.csv --label price")
    assert ("a trial diverged with the default" in str(output)) == is_lowered
    assert summary(Path("run"))["test_rmse"] < columns[-1].std() / 2
