"""How a server merges the workers' buffers."""

import numpy as np
import pytest

from hpcdist.train.asynchrony.buffers import MergedBuffers


@pytest.mark.parametrize(
    ("old", "sent", "expected"),
    [
        (1.0, [(2.0, 0.25), (6.0, 0.75)], 5.0),
        (1.0, [(5.0, 0.25)], 2.0),
        (np.inf, [(2.0, 0.5), (4.0, 0.5)], 2.0),
        (2**60, [(2**60 + 1, 0.5), (2**60 + 4, 0.5)], 2**60 + 1),
        (False, [(True, 0.1)], True),
    ],
)
def test_only_finite_floats_are_averaged_and_constants_are_not_sent(old, sent, expected):
    initial = {"changing": np.array(old), "constant": np.array([np.nan, 1.0])}
    buffers = MergedBuffers(initial, initial)
    earlier = buffers.values
    buffers.merge([({"changing": np.array(value)}, weight) for value, weight in sent])
    assert buffers.values == {"changing": expected}
    assert buffers.values["changing"].dtype == initial["changing"].dtype
    assert not earlier
