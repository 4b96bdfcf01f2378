"""The recorded messages and sums of host arrays are those of the schedule."""

from functools import partial
from unittest import mock

import numpy as np
import pytest
from mpi4py import MPI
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


def ring_of_a_user(comm, buffer):
    """Sum with each notation for a message that the recording must understand."""
    right, left = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    outgoing, incoming = buffer.copy(), np.empty(buffer.size + 1, buffer.dtype)
    for step in range(comm.size - 1):
        if step % 2:
            comm.Sendrecv([outgoing, buffer.size, MPI.FLOAT], right, step, recvbuf=incoming, recvtag=step)
        else:
            for sends in (comm.rank == 0, comm.rank != 0):
                comm.Send([outgoing, MPI.FLOAT], right, step) if sends else comm.Recv(incoming, source=left)
        outgoing[:] = incoming[:-1]
        buffer += outgoing
    comm.Bcast(buffer)


@pytest.mark.parametrize("topology", ["node=1", ""], ids=["in a thread", "blocking"])
@pytest.mark.parametrize("function", [ring_of_a_user, explicit.allreduce])
def test_the_messages_of_a_users_function_are_recorded_once(comm, monkeypatch, function, topology):
    monkeypatch.setenv("HPCDIST_TOPOLOGY", topology)
    monkeypatch.setattr(ring_of_a_user, "overlaps", True, raising=False)
    monkeypatch.setattr("hpcdist.functions.loading.load_function", lambda _: function)
    gradients = [np.ones(6 * comm.size, np.float32) for _ in range(2)]
    settings = {"algorithm": "explicit:mine.py:allreduce", "bucket_bytes": 1}
    with (
        recording(comm) as (recorded, timeline),
        hpcdist.DistributedOptimizer(recorded, [*gradients], "sgd", 0.0, **settings) as optimizer,
    ):
        timeline()
        optimizer.step(gradients)
        result = timeline()
    calls = result.named(of_kind(result.events, *CALLS), "allreduce by explicit:mine.py:allreduce")
    assert len(calls) == 2 * comm.size
    assert "allreduce by explicit:ring" not in {result.name_of(call) for call in of_kind(result.events, *CALLS)}
    sends, receives = (result.events[each] for each in (result.sends, result.receives))
    is_data = np.isin(sends["call"], calls["call"]) & (sends["nbytes"] > 16)
    assert (sends["nbytes"] == receives["nbytes"])[is_data].all()
    per_rank = (comm.size - 1) * (gradients[0].nbytes if function is ring_of_a_user else 48)
    assert sends["nbytes"][is_data].sum() == 2 * comm.size * per_rank
