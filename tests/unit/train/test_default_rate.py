"""Tables of correlated measurements train with the defaults."""

from pathlib import Path

import h5py
import numpy as np
import pytest
from support.training import summary
from train_commands import folder, hpcdist

__all__ = ["folder"]  # fixtures


@pytest.mark.parametrize("correlated", [0, 24])
def test_the_rate_is_lowered_where_a_regression_would_diverge(folder, correlated):
    luck = np.random.default_rng(0)
    size = luck.lognormal(size=400)
    columns = [size, *(size * luck.normal(100, 3, 400) for _ in range(correlated)), 40 * size + luck.normal(size=400)]
    header = ",".join([*(f"x{number}" for number in range(correlated + 1)), "price"])
    np.savetxt("t.csv", np.column_stack(columns), "%.3f", ",", header=header, comments="")
    output = hpcdist("train --data t.csv --label price")
    assert "a trial diverged with the default" in str(output)
    assert summary(Path("run"))["test_rmse"] < columns[-1].std() * 0.75


def test_a_stable_regression_keeps_the_default(folder):
    x = np.random.default_rng(0).normal(size=(400, 30)) / 4
    np.savez("t.npz", x=x, y=x.sum(1))
    assert "diverged" not in str(hpcdist("train --data t.npz"))


def test_the_refusal_of_array_targets_names_the_data_set(folder):
    x = np.random.default_rng(0).normal(size=(400, 4))
    with h5py.File("t.h5", "w") as file:
        file["train/x"], file["test/x"] = x[:300], x[300:]
        file["train/y"], file["test/y"] = x[:300, :2], x[300:, :2]
    assert "the targets of t.h5 are arrays" in " ".join(hpcdist("train --data t.h5", code=1).split())
