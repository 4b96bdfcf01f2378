"""An older checkpoint lacks some entries of an optimizer's state."""

import numpy as np

from hpcdist.checkpoint.migration import zeroed_if_absent
from hpcdist.checkpoint.state_dicts import OUTLINE, Destinations, Flattened
from hpcdist.sgd.entries import ASSIGNED_RATE, MISSED, STEPS


def test_plain_copies_of_optional_entries_stay_optional():
    for name in (ASSIGNED_RATE, MISSED, f"model/{MISSED}", STEPS):
        copy = np.ones(1)
        assert zeroed_if_absent(copy, name, {}) == (name != STEPS)
        assert copy[0] == (name == STEPS)


def test_only_a_state_without_the_mark_may_lack_directions():
    name = "a/codec/w/directions by output"
    assert zeroed_if_absent(np.ones(2), name, {"b/corrected codec": np.ones(1)})
    assert not zeroed_if_absent(np.ones(2), name, {"a/corrected codec": np.ones(1)})
    assert not zeroed_if_absent(np.ones(2), name, {name: np.ones(3)})


def test_the_state_of_a_compression_hook_may_lack_its_mark():
    def state(**mark):
        return {"format": 1, "codec": "onebit", "shapes": {}, "step": 3, "arrays": {}, **mark}

    for nest in (lambda hook: hook, lambda hook: {"hook": hook}):
        into = nest(state(corrected=True))
        Destinations(into, {OUTLINE: Flattened(nest(state()), 0).arrays[OUTLINE]}, {}, 0).finish()
        assert into == nest(state(corrected=False))
