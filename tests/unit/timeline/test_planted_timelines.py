"""`hpcdist timeline` on generated records of a ring, whose truth is known."""

import json
from itertools import groupby, pairwise

import numpy as np
import pytest
from support.commands import cli_output

from hpcdist.timeline import command, figure
from hpcdist.timeline.clocks import align
from hpcdist.timeline.events import Timeline, shortened
from hpcdist.timeline.summary import in_words, summarize
from hpcdist.util.recorder import FORMAT_VERSION, Kind, Phase, RankRecord, Ring, note_of

MS = 1_000_000
LATENCY = 50_000
CHUNK = 1000


def ring_records(work):
    """Return the records of ranks that work for `work[call, rank]` milliseconds before each all-reduce."""
    size = work.shape[1]
    now = np.full(size, 10**12)
    rows = [[] for _ in range(size)]
    for call, milliseconds in enumerate(work, 1):
        began = now = now + (milliseconds * MS).astype(int)
        for step in range(2 * (size - 1)):
            ends = np.maximum(now, np.roll(now, 1)) + LATENCY
            phase = Phase.SCATTER_REDUCE if step < size - 1 else Phase.ALL_GATHER
            for rank in range(size):
                for kind, peer in ((Kind.SEND, rank + 1), (Kind.RECEIVE, rank - 1)):
                    rows[rank].append((now[rank], ends[rank], call, CHUNK, note_of(kind, peer % size, phase, step)))
            now = ends
        for rank in range(size):
            rows[rank].append((began[rank] - 1, now[rank], call, size * CHUNK, note_of(Kind.CALL, 0, step=1)))
    end = int(now.max())
    return [
        RankRecord(rank, size, f"n{rank}", ["allreduce by ring"], end, end, 0, 0, np.array(sorted(rows[rank])))
        for rank in range(size)
    ]


def aligned(records):
    timeline = Timeline(records)
    align(timeline)
    return timeline


def store(records, folder, version=FORMAT_VERSION):
    for record in records:
        header = {"version": version, **record._asdict()}
        events = header.pop("events")
        np.savez(folder / f"rank-{record.rank}.npz", header=json.dumps(header), events=events)


def with_further_calls(record, note):
    """Return `record` with 30 more calls of a microsecond, which have no details."""
    calls = [(record.now + MS * i, record.now + MS * i + 1000, 100 + i, record.size * CHUNK, note) for i in range(30)]
    return record._replace(names=[*record.names, "allreduce by mine"], events=np.vstack([record.events, calls]))


@pytest.mark.parametrize(
    ("members", "kind", "ending"),
    [
        (1, Kind.CALL, " on 1 rank: 30 calls, median 0.001 ms"),
        (2, Kind.CALL, " on 2 ranks: 30 calls, median 0.001 ms"),
        (4, Kind.STARTED, "KiB: 30 calls, median 0.001 ms, including any work that it overlaps"),
    ],
)
def test_calls_on_fewer_ranks_and_nonblocking_ones_have_their_own_medians(members, kind, ending):
    records = ring_records(np.ones((10, 4)))
    records[:members] = [with_further_calls(record, note_of(kind, 0)) for record in records[:members]]
    _, on_all, other, *_ = in_words(summarize(aligned(records)))
    assert on_all.endswith("KiB: 10 calls, median 0.3 ms")
    assert other.endswith(ending)


def test_the_sent_bytes_name_the_calls_that_they_lack():
    records = ring_records(np.ones((10, 4)))
    assert "lacks" not in "".join(in_words(summarize(aligned(records))))
    lines = in_words(summarize(aligned(with_further_calls(record, note_of(Kind.CALL, 1)) for record in records)))
    assert "That lacks the messages of allreduce by mine, which are not recorded." in lines


def test_phases_waits_and_bytes():
    summary = summarize(aligned(ring_records(np.ones((10, 4)))))
    for row in summary["ranks"]:
        assert row["bytes_sent"] == 10 * 6 * CHUNK
        seconds = [row[f"{key}_seconds"] for key in ("scatter_reduce", "all_gather", "waiting")]
        assert seconds == pytest.approx([0.0015, 0.0015, 0.003], rel=1e-4)
    assert summary["collectives"][0]["median_seconds"] == pytest.approx(0.0003, rel=1e-4)


@pytest.mark.parametrize("size", [2, 3, 7])
@pytest.mark.parametrize(("steps", "noise"), [(8, 0.5), (40, 5)])
def test_only_a_regularly_late_rank_is_named(size, steps, noise):
    for seed in range(10):
        work = np.random.default_rng(seed).normal(100, noise, (steps, size))
        work[[1, 4], 0] += 3000  # rank 0 writes checkpoints
        assert summarize(aligned(ring_records(work)))["late_rank"] is None
        work[:, seed % size] += 20
        assert summarize(aligned(ring_records(work)))["late_rank"] == seed % size


@pytest.mark.parametrize("drift", [0, 50e-6])
@pytest.mark.parametrize("size", [2, 5, 16])
def test_clocks_that_are_seconds_apart_are_aligned(size, drift):
    rng = np.random.default_rng(size)
    records = ring_records(rng.normal(500, 1, (200, size)))
    truth = aligned(records)
    for record in records:
        times = record.events[:, :2]
        times += (times * rng.uniform(-drift, drift) + rng.uniform(-9e9, 9e9)).astype(int)
    found = aligned(records)
    true, measured = (each.events["end"][each.receives] - each.events["start"][each.sends] for each in (truth, found))
    assert len(measured) == 200 * size * 2 * (size - 1)
    assert measured.min() >= 0
    assert np.median(abs(measured - true)) <= 2 * LATENCY


def test_the_sums_of_a_long_run_cover_the_same_calls_on_all_ranks():
    records = [shortened(record, 45 + 30 * record.rank) for record in ring_records(np.ones((50, 3)))]
    summary = summarize(aligned(records))
    assert not summary["is_whole_run"]
    assert [row["bytes_sent"] for row in summary["ranks"]] == [5 * 4 * CHUNK] * 3


def test_a_ring_keeps_its_size_and_does_not_end_an_overwritten_event():
    ring = Ring(4)
    numbers = [ring.begin(Kind.SUM, nbytes=nbytes) for nbytes in range(6)]
    ring.end(numbers[1])
    ring.end(numbers[2])
    rows = np.array(ring.words[2:]).reshape(4, 5)
    assert {nbytes: end > 0 for _, end, _, nbytes, _ in rows} == {2: True, 3: False, 4: False, 5: False}


def test_the_command_names_missing_ranks_and_writes_a_valid_trace(tmp_path):
    store(ring_records(np.ones((2, 7)))[6:], tmp_path)
    records = ring_records(np.ones((3, 5)))
    store(records[:3], tmp_path)
    store(records[3:], tmp_path, version=99)
    (tmp_path / "rank-4.npz").write_bytes((tmp_path / "rank-4.npz").read_bytes()[:500])
    output = cli_output(command.timeline, tmp_path)
    for part in ("Missing ranks: 3, 4", "rank-3.npz has the format 99", "rank-4.npz is damaged", "from another job"):
        assert part in output
    trace = json.loads((tmp_path / "timeline.json").read_text())["traceEvents"]
    starts, ends = ({each["id"]: each for each in trace if each["ph"] == phase} for phase in "sf")
    assert len(starts) == 3 * 8 * 2
    assert all(ends[key]["pid"] == start["pid"] + 1 and ends[key]["ts"] > start["ts"] for key, start in starts.items())
    slices = sorted((each["pid"], each["tid"], each["ts"], each["dur"]) for each in trace if each["ph"] == "X")
    for _, thread in groupby(slices, lambda each: each[:2]):
        assert all(sum(first[2:]) <= second[2] for first, second in pairwise(thread))
    assert (tmp_path / "timeline.png").stat().st_size > 10_000


def test_the_summary_of_a_training_run_is_not_replaced(tmp_path):
    assert "has no recorded events" in cli_output(command.timeline, tmp_path, code=2)
    store([RankRecord(0, 1, "n", ["saving"], 9, 9, 0, 0, np.array([[1, 5, 0, 0, note_of(Kind.WORK, 0)]]))], tmp_path)
    (tmp_path / "summary.json").write_text("{}")
    assert "timeline-summary.json" in cli_output(command.timeline, tmp_path)
    assert (tmp_path / "summary.json").read_text() == "{}"


def test_the_figure_enlarges_an_allreduce_instead_of_a_larger_broadcast():
    records = ring_records(np.ones((3, 2)))
    for record in records:
        record.names.append("bcast by chain")
        record.events[0, 3:] = 1 << 30, note_of(Kind.CALL, 1)
    timeline = aligned(records)
    assert figure._candidates(timeline, timeline.events) == [2, 3]
