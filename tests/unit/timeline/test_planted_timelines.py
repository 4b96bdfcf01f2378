"""`hpcdist timeline` on generated records of a ring, whose truth is known."""

import json
import os
from itertools import count, groupby, pairwise

import numpy as np
import pytest
from support.commands import cli_output

from hpcdist.timeline import command, figure
from hpcdist.timeline.clocks import align
from hpcdist.timeline.events import Timeline, since
from hpcdist.timeline.stretches import condensed
from hpcdist.timeline.summary import summarize
from hpcdist.timeline.text import in_words
from hpcdist.util.recorder import (
    FORMAT_VERSION,
    INPUT_KERNELS,
    LOADING,
    MOST_SPANS,
    SAVING,
    SETTING_UP,
    Kind,
    Marker,
    Phase,
    RankRecord,
    Recorder,
    Ring,
    launch_digest,
    note_of,
)

MS = 1_000_000
LATENCY = 50_000
CHUNK = 1000


def ring_records(work, slow_link=None, spent_in=None, groups=None):
    """Return the records of ranks that work for `work[call, rank]` milliseconds before each all-reduce.

    Messages to the rank `slow_link` take 100 times as long. The work is in a span if `spent_in` has its kind and name.
    With `groups`, each step has an all-reduce on each of those lists of ranks, in place of one on all.
    """
    size = work.shape[1]
    now = np.full(size, 10**12)
    rows = [[] for _ in range(size)]
    calls = count(1)
    for milliseconds in work:
        for rank, length in enumerate((milliseconds * MS).astype(int)):
            if spent_in:
                rows[rank].append((now[rank], now[rank] + length, 0, 0, note_of(spent_in[0], 1)))
            now[rank] += length
        for ranks in groups or [[*range(size)]]:
            ring_call(rows, now, next(calls), ranks, slow_link)
    end = int(now.max())
    names = ["allreduce by ring", *(spent_in or ())[1:]]
    return [
        RankRecord(rank, size, f"n{rank}", names[:], end, end, 0, 0, np.array(sorted(rows[rank])))
        for rank in range(size)
    ]


def ring_call(rows, now, call, ranks, slow_link):
    """Add the events of one all-reduce to the `rows` of its `ranks`, and advance their clocks in `now`."""
    began = now.copy()
    now[ranks] += 1
    for step in range(2 * (len(ranks) - 1)):
        starts = now[ranks]
        ends = np.maximum(starts, np.roll(starts, 1)) + LATENCY * np.where(np.equal(ranks, slow_link), 100, 1)
        phase = Phase.SCATTER_REDUCE if step < len(ranks) - 1 else Phase.ALL_GATHER
        for index, rank in enumerate(ranks):
            for kind, peer in ((Kind.SEND, ranks[(index + 1) % len(ranks)]), (Kind.RECEIVE, ranks[index - 1])):
                rows[rank].append((starts[index], ends[index], call, CHUNK, note_of(kind, peer, phase, step)))
        now[ranks] = ends
    for rank in ranks:
        rows[rank].append((began[rank], now[rank], call, len(ranks) * CHUNK, note_of(Kind.CALL, 0, step=1)))


def aligned(records, most_events=10**9):
    timeline = Timeline(condensed(record, most_events) for record in records)
    align(timeline)
    return timeline


def summary_of(work, **options):
    summary = summarize(aligned(ring_records(work, **options)))
    for row in (summary, *summary["ranks"]):
        assert sum(row["account"].values()) == pytest.approx(summary["seconds"])
        assert min(row["account"].values()) >= 0
    return summary


def late_seconds(summary):
    return {row["rank"]: row["seconds"] for row in summary["late_ranks"]}


def store(records, folder, version=FORMAT_VERSION, suffix="", **launch):
    """Write the files of 0.9.0, or with a `launch` those of today."""
    for record in records:
        header = {"version": version, **record._asdict()}
        arrays = {"events": header.pop("events"), **({"launch": json.dumps(launch)} if launch else {})}
        np.savez(folder / f"rank-{record.rank}{suffix}.npz", header=json.dumps(header), **arrays)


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
    on_all, other = (line for line in in_words(summarize(aligned(records))) if line.startswith("  allreduce"))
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


@pytest.mark.parametrize("pattern", ["none", "one", "several", "rotating", "stalls"])
@pytest.mark.parametrize("size", [3, 7, 20])
def test_lateness_is_booked_as_waiting_and_its_ranks_are_named(size, pattern):
    for seed in range(5):
        rng = np.random.default_rng(seed)
        delays = np.zeros((40, size))
        if pattern in ("one", "several"):
            delays[1:, rng.choice(size, 1 if pattern == "one" else size - 1, replace=False)] = 100
        elif pattern == "rotating":
            delays[range(1, 40), np.arange(1, 40) % size] = 100
        elif pattern == "stalls":
            delays[[5, 9], seed % size] = 3000
        work = rng.normal(100, 1, delays.shape) + delays
        summary = summary_of(work)
        named = (
            {} if pattern == "rotating" else {rank: delay / 1e3 for rank, delay in enumerate(delays.sum(0)) if delay}
        )
        assert late_seconds(summary) == pytest.approx(named, rel=0.05)
        assert summary["late_rank"] == (next(iter(named)) if len(named) == 1 else None)
        assert not summary["slow_links"]
        waits = (work.max(axis=1, keepdims=True) - work).sum(axis=0) / 1e3
        lateness = (work - work.min(axis=1, keepdims=True)).sum(axis=0) / 1e3
        for row, wait, late, own in zip(summary["ranks"], waits, lateness, work[1:].sum(axis=0) / 1e3, strict=True):
            told = row["waiting_for_ranks_seconds"], row["account"]["waiting_for_later_ranks"], row["late_seconds"]
            assert told == pytest.approx((wait, wait, late), abs=0.05)
            assert row["account"]["own_work"] == pytest.approx(own, rel=0.01)
            assert row["scatter_reduce_seconds"] == row["account"]["scatter_reduce"] <= 40 * size * LATENCY / 1e9


def test_a_rank_that_another_holds_up_is_late_but_is_not_named():
    work = np.full((20, 4), 10.0)
    work[1:, 0] += 100
    summary = summary_of(work, groups=[[0, 1], [2, 3], [0, 2], [1, 3]])
    assert summary["ranks"][1]["late_seconds"] == pytest.approx(1.9, rel=0.01)
    assert late_seconds(summary) == pytest.approx({0: 1.9}, rel=0.01)
    assert summary["late_rank"] == 0


def test_a_slow_link_is_named_and_not_the_ranks_behind_it():
    summary = summary_of(np.full((20, 5), 10.0), slow_link=3)
    assert [(row["from"], row["to"]) for row in summary["slow_links"]] == [("n2", "n3")]
    assert not summary["late_ranks"]
    assert "  n2 to n3: 1000 B take 5 ms, and 0.05 ms elsewhere" in in_words(summary)


def exchange_records(size, exchanges):
    """Return 20 calls of `Sendrecv`s, each with its rank, destination, source, bytes, start and end in milliseconds."""
    rows = [[] for _ in range(size)]
    for call in range(1, 21):
        began = 10**12 + 100 * MS * call
        for own in rows:
            own.append((began - 1, began + 99 * MS, call, 1, note_of(Kind.CALL, 0, step=1)))
        for step, (rank, destination, source, nbytes, start, end) in enumerate(exchanges):
            for kind, peer in ((Kind.SEND, destination), (Kind.RECEIVE, source)):
                note = note_of(kind, peer, Phase.SCATTER_REDUCE, step)
                rows[rank].append((began + start * MS, began + end * MS, call, nbytes, note))
    end = began + 100 * MS
    return [RankRecord(r, size, f"n{r}", ["allreduce"], end, end, 0, 0, np.array(rows[r])) for r in range(size)]


def slow_links_of(records):
    return {(row["from"], row["to"]) for row in summarize(aligned(records))["slow_links"]}


def test_a_receive_that_ends_with_a_slow_send_is_not_blamed():
    ends = [1, 1, 1, 90, 90]  # rank 3 receives at once, but its message to rank 4 is slow
    exchanges = [(rank, (rank + 1) % 5, (rank - 1) % 5, CHUNK, 0, end) for rank, end in enumerate(ends)]
    assert slow_links_of(exchange_records(5, exchanges)) == {("n3", "n4")}


@pytest.mark.parametrize(("end", "slow"), [(90, {("n0", "n1"), ("n1", "n0")}), (7, set())])
def test_a_size_that_only_two_hosts_exchange_is_compared_with_half_of_it(end, slow):
    halves = [(1, 2, 2, CHUNK, 0, 2), (2, 1, 1, CHUNK, 0, 2)]
    wholes = [(0, 1, 1, 2 * CHUNK, 3, end), (1, 0, 0, 2 * CHUNK, 3, end)]
    assert slow_links_of(exchange_records(3, halves + wholes)) == slow


def test_the_wait_for_one_ranks_checkpoint_counts_as_checkpoints():
    summary = summary_of(np.tile([100.0, 0, 0], (20, 1)), spent_in=(Kind.WORK, SAVING))
    assert summary["account"]["checkpoints"] == pytest.approx(2, rel=0.05)
    assert not summary["late_ranks"]


def test_a_rank_with_a_slow_loader_is_named_with_that_reason():
    summary = summary_of(np.tile([1.0, 101, 1], (21, 1)), spent_in=(Kind.WORK, LOADING))
    assert summary["ranks"][1]["account"]["waiting_for_data"] == pytest.approx(2.121)
    assert "  late on host n1: rank 1 by 2 s, mostly loading data" in in_words(summary)


def test_a_call_on_a_gpu_starts_when_its_input_is_ready():
    records = ring_records(np.tile([100.0, 400, 100], (10, 1)), spent_in=(Kind.COMPUTE, INPUT_KERNELS))
    for record in records:  # the host calls at once, and the poll sees the kernels' end late
        kernels, calls = (np.flatnonzero(record.events[:, 4] & 15 == kind) for kind in (Kind.COMPUTE, Kind.CALL))
        record.events[calls, 0] = record.events[kernels, 0] + 1
        record.events[kernels, 1] += MS
    summary = summarize(aligned(records))
    assert summary["collectives"][0]["median_seconds"] < 0.001
    assert [row["account"]["own_work"] for row in summary["ranks"]] == pytest.approx([1, 4, 1], rel=0.01)
    assert summary["late_rank"] == 1


def test_the_totals_of_a_large_job_cover_the_details_that_its_table_omits(tmp_path, monkeypatch):
    work = np.full((5, 20), 10.0)
    work[:, 16:] *= 10
    records = ring_records(work)
    timeline = aligned(records, most_events=30)
    assert len(timeline.events) == 20 * (5 + 30)
    assert summarize(timeline) == summarize(aligned(records))
    drawn = []
    monkeypatch.setattr(figure, "save", lambda picture, _: drawn.extend(picture.axes))
    figure.draw(timeline, tmp_path, [16, 17, 18, 19])
    assert drawn[0].get_title() == "3 typical calls of 5; 16 of 20 ranks"
    assert [label.get_text() for label in drawn[0].get_yticklabels()][-5:-3] == ["11", "16 (late)"]
    assert "its later messages are left out" in drawn[1].get_title()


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
    records = [since(record, record.events[-56 - 30 * record.rank, 0]) for record in ring_records(np.ones((50, 3)))]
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
    store(ring_records(np.ones((2, 2))), tmp_path, suffix=".2", id="", began=1)
    records = ring_records(np.ones((3, 5)))
    store(records[:3], tmp_path)
    store(records[3:], tmp_path, version=99)
    (tmp_path / "rank-4.npz").write_bytes((tmp_path / "rank-4.npz").read_bytes()[:500])
    output = cli_output(command.timeline, tmp_path)
    for part in (
        "Missing ranks: 3, 4",
        "rank-3.npz has the format 99",
        "rank-4.npz is damaged",
        "rank-0.2.npz: 2 ranks",
    ):
        assert part in output
    trace = json.loads((tmp_path / "timeline.json").read_text())["traceEvents"]
    starts, ends = ({each["id"]: each for each in trace if each["ph"] == phase} for phase in "sf")
    assert len(starts) == 3 * 8 * 2
    assert all(ends[key]["pid"] == start["pid"] + 1 and ends[key]["ts"] > start["ts"] for key, start in starts.items())
    slices = sorted((each["pid"], each["tid"], each["ts"], each["dur"]) for each in trace if each["ph"] == "X")
    for _, thread in groupby(slices, lambda each: each[:2]):
        assert all(sum(first[2:]) <= second[2] for first, second in pairwise(thread))
    assert (tmp_path / "timeline.png").stat().st_size > 10_000


@pytest.mark.parametrize("ids", ["aaa", "abc"])
def test_launches_are_kept_apart_even_if_their_ids_repeat_and_ranks_are_missing(tmp_path, ids):
    for number, (size, ranks, calls) in enumerate([(3, [0], 2), (3, [1, 2], 3), (2, [0, 1], 4)]):
        records = ring_records(np.ones((calls, size)))
        began = 10**18 + number * 10**9
        written = [records[rank]._replace(wall=began + 10**8, host="n") for rank in ranks]
        store(written, tmp_path, suffix=f".{number + 2}", id=ids[number], began=began)
    output = cli_output(command.timeline, tmp_path)
    for part in ("launch of 3 ranks", "rank-0.2.npz: 3 ranks", "rank-0.4.npz: 2 ranks", "Missing ranks: 0.", "3 calls"):
        assert part in output
    assert "4 calls" in cli_output(command.timeline, tmp_path / "rank-1.4.npz")


def leave(folder, launches, ids):
    """Store launches that began a second apart. A rank has left its [r]ecord, its [m]arker, [b]oth, or nothing."""
    for number, ranks in enumerate(launches.split()):
        began = 10**18 + number * 10**9
        for record, left in zip(ring_records(np.ones((2, len(ranks)))), ranks, strict=True):
            own = began - record.rank
            if left in "rb":
                written = record._replace(wall=began + 10**8, host="n.x")
                store([written], folder, suffix=f".{number + 2}", id=ids[number], began=own)
            if left in "mb":
                (folder / Marker(record.rank, record.size, own, launch_digest(ids[number]), "n.x").name).touch()


@pytest.mark.parametrize("ids", ["aaa", "abc"])
@pytest.mark.parametrize("launches", ["mm", "rr mm", "rr -m", "rrr mm", "rr mmm", "r- -m", "mm rr mm"])
def test_the_command_fails_if_the_newest_launch_has_no_record(tmp_path, launches, ids):
    leave(tmp_path, launches, ids)
    output = cli_output(command.timeline, tmp_path, code=2)
    assert "has left no record" in output
    assert (f"\n  {tmp_path}/rank-0." in output) == ("r" in launches)
    assert not (tmp_path / "summary.json").exists()


@pytest.mark.parametrize("ids", ["aaa", "abc"])
@pytest.mark.parametrize(
    ("launches", "chosen", "unended", "missing"),
    [
        ("mm rr", 1, [], []),
        ("m- rr", 1, [], []),
        ("mmm rr", 1, [], []),
        ("mm rm", 1, [1], [1]),
        ("rr bb", 1, [0, 1], []),
        ("rr rrr", 1, [], []),
        ("rrr rr", 0, [], []),
    ],
)
def test_the_summary_says_which_launch_it_describes(tmp_path, monkeypatch, launches, ids, chosen, unended, missing):
    monkeypatch.setattr(command, "draw", lambda *_: None)
    leave(tmp_path, launches, ids)
    output = cli_output(command.timeline, tmp_path)
    summary = json.loads((tmp_path / "summary.json").read_text())
    began = pytest.approx(10**9 + chosen, abs=0.1)
    assert summary["launch"] == {"began": began, "is_newest": chosen == 1, "unended_ranks": unended}
    assert summary["missing_ranks"] == missing
    assert ("not the newest" in output, "without a record of their end" in output) == (chosen == 0, bool(unended))


def test_a_job_that_began_beside_the_recorded_one_only_gives_a_warning(tmp_path):
    leave(tmp_path, "rr", "a")
    (tmp_path / Marker(0, 2, 10**18 + 10**7, launch_digest("b"), "n.x").name).touch()
    assert "has left no record" in cli_output(command.timeline, tmp_path)
    assert json.loads((tmp_path / "summary.json").read_text())["launch"]["is_newest"] is False


@pytest.mark.parametrize(
    ("launches", "host", "is_old", "code"),
    [("rr", None, False, 0), ("rr mm", None, False, 2), ("rr", "n.x", False, 2), ("rr", None, True, 2)],
)
def test_a_living_script_is_no_rerun_and_hides_none(tmp_path, monkeypatch, launches, host, is_old, code):
    monkeypatch.setattr(command, "draw", lambda *_: None)
    leave(tmp_path, launches, "ab")
    began = (11 if is_old else 40) * 10**17  # an old marker's process ID has been reused by this process
    marker = Marker(0, 1, began, launch_digest("script"), host or os.uname().nodename)
    (tmp_path / marker.name).write_text(str(os.getpid()))
    assert ("has left no record" in cli_output(command.timeline, tmp_path, code=code)) == bool(code)


def test_a_block_as_one_span_drops_only_its_own_events():
    recorder = Recorder()
    recorder.folder = None
    recorder.is_on = True
    with recorder.span("before"), recorder.as_one_span("block"):
        for _ in range(MOST_SPANS + 1):
            recorder.begin_span("within", Kind.WORK)
    with recorder.span("after"):
        record = recorder.record()
    assert [record.names[note >> 32] for note in record.events[:, 4]] == ["before", "block", "after"]
    assert ((record.events[:, 1] > 0).tolist(), record.spans_since) == ([True, True, False], 0)


def test_a_marker_follows_the_rank_and_lasts_until_the_last_write(tmp_path):
    recorder = Recorder()
    recorder.folder = None
    recorder.open()  # without a folder, it installs no handlers
    recorder.folder = tmp_path
    recorder.set_rank(0, 1)
    recorder.set_rank(1, 2)
    recorder.write(is_last=False)
    assert [Marker.parse(path.name)[:2] for path in tmp_path.glob("*.started")] == [(1, 2)]
    recorder.write()
    assert [path.name for path in tmp_path.iterdir()] == ["rank-1.npz"]


def test_the_summary_of_a_training_run_is_not_replaced(tmp_path):
    assert "has no recorded events" in cli_output(command.timeline, tmp_path, code=2)
    store([RankRecord(0, 1, "n", ["saving"], 9, 9, 0, 0, np.array([[1, 5, 0, 0, note_of(Kind.WORK, 0)]]))], tmp_path)
    (tmp_path / "summary.json").write_text("{}")
    assert "timeline-summary.json" in cli_output(command.timeline, tmp_path)
    assert (tmp_path / "summary.json").read_text() == "{}"


def test_the_figure_enlarges_the_size_that_moves_the_most_bytes():
    records = ring_records(np.ones((6, 2)))
    for record in records:
        record.events[0, 3] *= 3  # as in DDP's first step
    timeline = aligned(records)
    assert figure._candidates(timeline, timeline.events) == [2, 3, 4, 5, 6]


def test_the_figure_enlarges_an_allreduce_instead_of_a_larger_broadcast():
    records = ring_records(np.ones((3, 2)))
    for record in records:
        record.names.append("bcast by chain")
        record.events[0, 3:] = 1 << 30, note_of(Kind.CALL, 1)
    timeline = aligned(records)
    assert figure._candidates(timeline, timeline.events) == [2, 3]


@pytest.mark.parametrize("has_only_steps", [False, True])
def test_start_up_and_end_hold_only_time_outside_the_steps(has_only_steps):
    records = ring_records(np.full((4, 2), 10.0), spent_in=(Kind.WORK, SETTING_UP))
    for rank, record in enumerate(records):
        last = record.events[:, 1].max()
        events = np.vstack([record.events, (last, last + 7 * MS, 0, 0, note_of(Kind.WORK, 1))])
        records[rank] = record._replace(events=events)
    summary = summarize(aligned(records), has_only_steps)
    account = summary["account"]
    expected = (0, 0, 0.047) if has_only_steps else (0.01, 0.007, 0.03)
    assert (account["start_up"], account["end"], account["rest_of_hpcdist"]) == pytest.approx(expected, abs=1e-4)
    assert sum(account.values()) == pytest.approx(summary["seconds"])
