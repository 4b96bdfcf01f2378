"""The recorded messages and sums of GPU arrays are those of the schedule, with both interpreters."""

import numpy as np
import pytest
from gpus import PATHS
from support.timelines import assert_messages_of_schedule, recording, without_times

import hpcdist
from hpcdist.algorithms.custom import MAIN

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample, pytest.mark.compiled]


@pytest.mark.paired
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("name", MAIN)
def test_the_messages_are_the_schedules(comm, gpu, path, name, monkeypatch):
    events = []
    for executor in ("compiled", "python"):
        monkeypatch.setenv("HPCDIST_GPU_EXECUTOR", executor)
        array = gpu.put(np.ones(1001, np.float32))
        with recording(comm) as (recorded, timeline):
            with hpcdist.plan(recorded, array, algorithm=name, path=path, segment_nbytes=512) as plan:
                timeline()
                plan()
                result = timeline()
                plan.start()
                plan.wait()
            assert_messages_of_schedule(timeline(), name, 1001)
        assert_messages_of_schedule(result, name, 1001)
        assert (gpu.get(array) == comm.size**2).all()
        events.append(without_times(result))
    assert events[0] == events[1]
