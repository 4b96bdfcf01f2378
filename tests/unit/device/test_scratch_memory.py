"""Plans that never run at the same time share their scratch memory."""

import numpy as np

from hpcdist.device.accelerator import ScratchMemory


def test_a_plan_that_needs_a_few_elements_more_shares_the_memory():
    """The sizes are those of a reduce-scatter and an all-gather of 16,384 elements on 3 ranks."""
    scratch = ScratchMemory(None)
    first, second = (scratch("messages", count, np.float32, False) for count in (21847, 21851))
    assert (len(first), len(second)) == (21847, 21851)
    assert np.shares_memory(first, second)


def test_a_much_larger_plan_gets_new_memory_that_later_plans_share():
    scratch = ScratchMemory(None)
    small, large, later = (scratch("messages", count, np.float32, False) for count in (1000, 4000, 1000))
    assert len(large) == 4000
    assert not np.shares_memory(small, large)
    assert np.shares_memory(large, later)
