"""An older checkpoint lacks some entries of an optimizer's state."""

import numpy as np

from hpcdist.checkpoint.state_dicts import zeroed_if_absent
from hpcdist.sgd.optimizer import ASSIGNED_RATE, MISSED, STEPS


def test_plain_copies_of_optional_entries_stay_optional():
    for name in (ASSIGNED_RATE, MISSED, f"model/{MISSED}", STEPS):
        copy = np.ones(1)
        assert zeroed_if_absent(copy, None, name) == (name != STEPS)
        assert copy[0] == (name == STEPS)
