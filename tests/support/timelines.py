"""Record collectives within a test, and compare their messages with a schedule."""

import time
from collections import Counter
from contextlib import contextmanager
from unittest import mock

from hpcdist import algorithms
from hpcdist.timeline.clocks import align
from hpcdist.timeline.command import _choose, _timeline_of
from hpcdist.timeline.events import Timeline, of_kind, since
from hpcdist.timeline.stretches import condensed
from hpcdist.util.recorder import RECORDER, Kind, Phase


@contextmanager
def recording(world):
    """Yield a recorded communicator, and a function that returns the timeline of all ranks since its last call."""
    starts = [time.monotonic_ns()]

    def timeline():
        record = since(RECORDER.record(), starts.pop())._replace(spans_since=0, details_since=0)
        result = Timeline(world.allgather(condensed(record)))
        align(result)
        starts.append(time.monotonic_ns())
        return result

    comm = world.Dup()
    with mock.patch.object(RECORDER, "is_on", True):
        yield comm, timeline
    comm.Free()


def assert_messages_of_schedule(timeline, name, count, itemsize=4, has_steps=True):
    schedule = algorithms.allreduce(name, len(timeline.records))
    expected = Counter()
    for number, step in enumerate(schedule.steps):
        for row in step.rows():
            first, last = (count * chunk // schedule.chunks for chunk in (row.src_chunk, row.src_chunk + row.count))
            phase = Phase.SCATTER_REDUCE if row.reduce else Phase.ALL_GATHER
            expected[row.src, row.dst, phase, number if has_steps else 0] += (last - first) * itemsize
    events = timeline.events
    for indices, sender, receiver in ((timeline.sends, "rank", "subject"), (timeline.receives, "subject", "rank")):
        found = Counter()
        for event in events[indices]:
            found[event[sender], event[receiver], event["phase"], event["step"] if has_steps else 0] += event["nbytes"]
        assert +found == +expected
    assert len(timeline.sends) == len(of_kind(events, Kind.SEND)) == len(of_kind(events, Kind.RECEIVE))
    assert of_kind(events, Kind.SUM)["nbytes"].sum() == (schedule.size - 1) * count * itemsize
    assert not events["is_open"].any()


def without_times(timeline):
    return sorted(
        (event["rank"], timeline.name_of(event), *event[["kind", "nbytes", "round"]]) for event in timeline.events
    )


def load(path):
    """Return the aligned timeline of the launch that `hpcdist timeline` takes."""
    launch, _ = _choose(path)
    return _timeline_of(launch, path)
