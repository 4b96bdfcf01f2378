"""The recorded messages and sums of host arrays are those of the schedule."""

from functools import partial
from unittest import mock

import numpy as np
import pytest
from support.timelines import assert_messages_of_schedule, recording, without_times

import hpcdist
from hpcdist import explicit
from hpcdist.algorithms.custom import MAIN
from hpcdist.timeline.events import CALLS, of_kind
from hpcdist.timeline.summary import summarize
from hpcdist.util.recorder import RECORDER, Kind

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.extra_ranks(6)]


def runner(comm, array, way, name):
    if way in ("call", "explicit"):
        return partial(hpcdist.allreduce if way == "call" else explicit.allreduce, comm, array, algorithm=name)
    plan = hpcdist.plan(comm, array, algorithm=name, segment_nbytes=256)
    return plan if way == "plan" else lambda: (plan.start("thread"), plan.wait())


@pytest.mark.parametrize("way", ["call", "plan", "started", "explicit"])
@pytest.mark.parametrize("name", MAIN)
def test_the_messages_are_the_schedules_and_the_bits_are_unchanged(comm, name, way):
    with recording(comm) as (recorded, timeline):
        for count in (2, 10_007):
            values = np.random.default_rng(comm.rank).random(count, np.float32)
            array = values.copy()
            run = runner(recorded, array, way, name)
            run()
            timeline()
            array[:] = values
            run()
            assert_messages_of_schedule(timeline(), name, count, has_steps=way != "explicit")
    assert array.tobytes() == hpcdist.allreduce(comm, values, algorithm=name).tobytes()


@pytest.mark.compiled
@pytest.mark.parametrize("name", MAIN)
def test_both_interpreters_record_the_same(comm, name):
    with recording(comm) as (recorded, timeline):
        plan = hpcdist.plan(recorded, np.ones(5003), algorithm=name, op="avg", segment_nbytes=512)
        timeline()
        plan()
        compiled = without_times(timeline())
        plan.bound.insert(0, lambda: None)  # switches to Python
        plan()
        assert without_times(timeline()) == compiled


def test_the_peers_of_a_part_of_the_world_are_world_ranks(comm):
    with recording(comm) as (recorded, timeline):
        half = recorded.Split(comm.rank % 2, -comm.rank)
        hpcdist.allreduce(half, np.ones(100), algorithm="ring")
        half.Free()
        result = timeline()
    sends = of_kind(result.events, Kind.SEND)
    assert len(result.sends) == len(sends)
    assert (sends["rank"] % 2 == sends["subject"] % 2).all()


@pytest.mark.parametrize("options", [{"algorithm": "mpi"}, {"algorithm": "ring", "codec": "blockwise8"}])
def test_another_executor_has_one_span_per_call(comm, options):
    with recording(comm) as (recorded, timeline):
        plan = hpcdist.plan(recorded, np.ones(4096, np.float32), **options)
        timeline()
        plan()
        result = timeline()
    assert of_kind(result.events, *CALLS)["rank"].tolist() == [*range(comm.size)]
    assert summarize(result)["ranks"][comm.rank]["bytes_sent"] == plan.payload


@pytest.mark.parametrize(("way", "ranges"), [("call", 1), ("plan", 1), ("started", 1), ("explicit", 3)])
def test_collectives_are_nvtx_ranges(comm, way, ranges):
    with recording(comm) as (recorded, _), mock.patch.object(RECORDER, "nvtx") as nvtx:
        run = runner(recorded, np.ones(100), way, "ring")
        for _ in range(3):
            run()
    assert nvtx.start_range.call_count == nvtx.end_range.call_count == 3 * ranges
    assert nvtx.start_range.call_args.args[0].endswith("ring")
