"""A plain training run imports few modules, because each costs every rank several calls to a metadata server."""

import pytest
from support.training_imports import check_imports

from hpcdist.algorithms import rails, table
from hpcdist.codecs import CODECS
from hpcdist.data import collating, teacher
from hpcdist.parallel.pipeline import schedules
from hpcdist.sgd.reduction.methods import DEEP, HALF_CODECS, LOW_RANK, MAJORITY, METHODS
from hpcdist.train.asynchrony import presets
from hpcdist.train.settings.combinations import PRESETS
from hpcdist.train.settings.config import SCHEDULES, STACK

MODEL = """
import numpy as np

class Mean:
    parameters = {"mean": np.zeros(1)}

    def loss_and_gradients(self, weights, x, y):
        error = weights["mean"] - x.mean()
        return (error**2).sum(), {"mean": 2 * error}
"""


@pytest.mark.long
def test_a_built_in_model_on_an_hdf5_file(tmp_path):
    check_imports(tmp_path, 2, 310, "--data", str(teacher.cached()), "--batch", "512", "--optimizer", "adamw")


@pytest.mark.soak
@pytest.mark.digits
def test_a_numpy_model_on_one_rank(tmp_path):
    (tmp_path / "mine.py").write_text(MODEL)
    check_imports(tmp_path, 1, 314, "--data", "digits", "--model", "mine.py:Mean")


def test_the_settings_list_the_choices_of_features_that_they_do_not_import():
    assert tuple(presets.PRESETS) == PRESETS
    assert schedules.NAMES == SCHEDULES
    assert collating.STACK == STACK
    assert tuple(rails.BY_COLLECTIVE) == table.ON_RAILS
    assert {*CODECS, *HALF_CODECS, DEEP, MAJORITY, LOW_RANK} - {"votes"} == set(METHODS)
