"""A stored checksum of a batch is compared only if today's rule gives the same one."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpcdist.sgd.loop.migration import can_compare, current_record


@pytest.mark.parametrize("stored", [{}, {"reads objects": True}, {"samples objects": True}], ids=str)
def test_only_batches_with_objects_had_another_checksum(stored):
    record = current_record(stored)
    assert can_compare(record, {"x": np.ones(2), "rest": [1, "a", None]})
    assert can_compare(record, [SimpleNamespace(x=np.ones(2))]) == ("samples objects" in stored)
