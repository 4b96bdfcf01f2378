"""Flag barriers driven from Python, the fallback for unaligned arrays."""

import numpy as np
import pytest

from hpcdist.transport import barrier_flags
from hpcdist.transport.barrier import FlagBarrier


@pytest.mark.compiled
def test_barrier_blocks_until_the_last_rank_arrives_and_names_that_rank():
    flags = np.zeros((3, 16), np.int64)
    jobs = [barrier_flags.job(me, [flag.ctypes.data for flag in flags]) for me in range(3)]
    barriers = [FlagBarrier(job, [4, 5, 6], "come", lambda: None) for job in jobs]
    for last in (2, 0, 1):
        others = [each for each in barriers if each is not barriers[last]]
        for each in others:
            each.start()
        assert [(each.test(), each.waits_for()) for each in others] == [(False, f"rank {4 + last} to have come")] * 2
        barriers[last].start()
        assert all(each.test() for each in barriers)
