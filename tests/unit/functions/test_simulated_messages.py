"""The point-to-point calls of the simulated ranks: their choices, their limits, and derived datatypes."""

from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated import buffers, world
from hpcdist.functions.simulated.collectives import Intracomm
from hpcdist.functions.simulated.communicators import WORLD
from hpcdist.functions.simulated.messages import NAMES
from hpcdist.functions.simulated.process import schedule_of, verify_function
from hpcdist.functions.simulated.world import Limits, NoVerdictError, UnendingError, World

MPI = SimpleNamespace(**NAMES)
LIMITS = Limits(100_000, polls=100)
SEEDS = range(48)


@pytest.fixture(autouse=True)
def ranks_in_this_process(monkeypatch):
    monkeypatch.setattr(world, "RankModules", lambda: SimpleNamespace(enter=int, leave=int))
    monkeypatch.setattr(world, "faulthandler", Mock())
    monkeypatch.setattr(World, "running", None)


def run(program, size=2, seed=None, limits=LIMITS):
    """Return the world, and the fault's text or else what rank 0 has returned."""
    ranks = World([0] * size, limits)
    ranks.randomize(seed)
    results = {}
    fault = ranks.call(lambda rank: results.update({rank.number: program(Intracomm(WORLD))}))
    return ranks, " ".join(fault.lines) if fault else results[0]


def first_test(comm):
    request = comm.isend(1, 0) if comm.rank else comm.irecv(source=1)
    is_done = request.Test()
    request.Wait()
    return is_done


def first_probe(comm):
    if comm.rank:
        return comm.send(1, 0)
    return comm.Iprobe(1), comm.recv(source=1)


def some(comm):
    if comm.rank:
        return comm.send(1, 0)
    requests = [comm.irecv(source=source) for source in (1, 2)]
    indices = MPI.Request.Waitsome(requests)
    MPI.Request.Waitall(requests)
    return tuple(indices)


def overtaking(receive):
    def program(comm):  # rank 2 sends only after rank 1 has sent both of its messages
        if comm.rank == 0:
            return "".join(receive(comm) for _ in range(3))
        if comm.rank == 1:
            requests = [comm.isend("a", 0, 1), comm.isend("b", 0, 2), comm.isend(None, 2)]
            return MPI.Request.Waitall(requests)
        comm.recv(source=1)
        return comm.send("c", 0)

    return program


def cancel(comm):
    if comm.rank:
        return comm.send(1, 0)
    request = comm.irecv(source=1)
    request.Cancel()
    request.Wait(status := MPI.Status())
    if status.Is_cancelled():
        comm.recv(source=1)
    return status.Is_cancelled()


@pytest.mark.parametrize(
    ("program", "size", "outcomes"),
    [
        (first_test, 2, {False, True}),
        (first_probe, 2, {(False, 1), (True, 1)}),
        (some, 3, {(0,), (1,), (0, 1)}),
        (overtaking(lambda comm: comm.recv()), 3, {"abc", "acb", "cab"}),
        (overtaking(lambda comm: comm.mprobe().recv()), 3, {"abc", "acb", "cab"}),
        (cancel, 2, {False, True}),
    ],
)
def test_random_runs_give_exactly_the_outcomes_that_the_standard_allows(program, size, outcomes):
    assert run(program, size)[0].race
    assert {run(program, size, seed)[1] for seed in SEEDS} == outcomes


def test_receives_are_matched_in_the_order_of_their_start():
    def program(comm):
        if comm.rank:
            return [comm.send(number, 0, 5) for number in range(4)]
        keys = (1, MPI.ANY_TAG), (MPI.ANY_SOURCE, 5), (1, 5), (MPI.ANY_SOURCE, MPI.ANY_TAG)
        return tuple(MPI.Request.waitall([comm.irecv(None, *key) for key in keys]))

    assert {run(program, 2, seed)[1] for seed in (None, *SEEDS)} == {(0, 1, 2, 3)}


def test_polls_that_miss_many_finished_requests_are_no_deadlock():
    def program(comm):
        requests = [comm.irecv(source=0) for _ in range(300)] + [comm.isend(1, 0) for _ in range(300)]
        while not all([request.Test() for request in requests]):  # noqa: C419, each must be polled
            pass
        return "done"

    assert {run(program, 1, seed)[1] for seed in (None, 0, 3)} == {"done"}


@pytest.mark.parametrize(
    ("step", "limit"),
    [
        (lambda comm: comm.irecv(source=0).test(), "50 open requests on a rank"),
        (lambda comm: comm.Sendrecv(None, MPI.PROC_NULL, source=MPI.PROC_NULL), "300 sends and receives"),
        (lambda comm: comm.Irecv(np.zeros(1 << 18, np.uint8), 0), "2 MiB in open receives"),
    ],
)
def test_a_loop_without_messages_ends(monkeypatch, step, limit):
    monkeypatch.setattr(world, "MOST_OPEN", 50)
    monkeypatch.setattr(world, "MOST_NBYTES", 1 << 22)

    def program(comm):
        while True:
            step(comm)

    with pytest.raises(UnendingError, match=f"within the limit of {limit}; rank 0 is at"):
        run(program, 1, limits=Limits(100))


def test_open_requests_are_not_compared_in_pairs(monkeypatch):
    monkeypatch.setattr(buffers, "_share_memory", compare := Mock(wraps=buffers._share_memory))

    def program(comm):
        outgoing = np.arange(4000.0).reshape(-1, 2)
        incoming = np.zeros_like(outgoing)
        requests = [comm.Irecv(row, 0, tag) for tag, row in enumerate(incoming)]
        requests += [comm.Isend(outgoing[tag], 0, tag) for tag in reversed(range(len(outgoing)))]
        MPI.Request.Waitall(requests)
        return np.array_equal(incoming, outgoing)

    assert run(program, 1)[1] is True
    assert compare.call_count == 0


def every_other(first):
    return MPI.FLOAT.Create_indexed_block(1, range(first, 8, 2)).Commit()


def swap(comm, array, sent, received, meanwhile=lambda: None):
    requests = [comm.Irecv([array, 1, received], 0), comm.Isend([array, 1, sent], 0)]
    seen = meanwhile()
    MPI.Request.Waitall(requests)
    return array.tolist(), seen


TWICE = MPI.FLOAT.Create_indexed_block(2, [0, 1]).Commit()
CALLS = {
    "interleaved": (lambda c, a: swap(c, a, every_other(0), every_other(1))[0], "[0.0, 0.0, 2.0, 2.0, 4.0, 4.0, 6.0,"),
    "early read": (lambda c, a: swap(c, a, every_other(0), every_other(1), a[:3].tolist)[1], "[0.0, nan, 2.0]"),
    "write to a gap": (lambda c, a: swap(c, a, every_other(4), every_other(5), lambda: a.put(0, 9))[0], "[9.0, 1.0,"),
    "touched": (lambda c, a: swap(c, a, every_other(0), every_other(1), lambda: a.put(2, 9)), "changes the buffer"),
    "overlap": (lambda c, a: swap(c, a, every_other(6), every_other(0)), "is still using"),
    "slice in use": (lambda c, a: [c.Irecv([a, 1, every_other(0)]), c.Isend(a[3:5], 0)], "is still using"),
    "slice in a gap": (lambda c, a: c.Sendrecv(a[3:4], 0, 0, [a, 1, every_other(0)]) or a[0], "3.0"),
    "one call": (lambda c, a: c.Sendrecv(a[2:3], 0, 0, [a, 1, every_other(0)]), "overlapping buffers"),
    "element twice": (lambda c, a: c.Irecv([a, 1, TWICE]), "names an element twice"),
    "overrun": (lambda c, a: c.Isend([a, 2, every_other(0)], 0), "covers the bytes 0 to 56"),
    "other type": (lambda c, a: c.Sendrecv([a, 1, every_other(0)], 0, 0, np.zeros(4, "i")), "sends float32"),
    "too long": (lambda c, a: c.Sendrecv(a.copy(), 0, 0, [a, 1, every_other(0)]), "takes at most 4"),
    "uncommitted": (lambda c, a: c.Isend([a, MPI.FLOAT.Create_contiguous(2)], 0), "has not been committed"),
    "source as buffer": (lambda c, a: [c.isend(a, 0), c.recv(0)], "its first argument is a buffer, not the source"),
    "early ready send": (lambda c, a: c.Rsend(a, 0), "before rank 0 has started the receive"),
    "full buffer": (lambda c, a: [MPI.Attach_buffer(bytearray(200)), c.Bsend(a, 0), c.Bsend(a, 0)], "has left 40"),
}


@pytest.mark.filterwarnings("ignore:the .buf. argument is deprecated")
@pytest.mark.parametrize("name", CALLS)
def test_buffers_are_checked_by_element(name):
    program, expected = CALLS[name]
    assert expected in str(run(lambda comm: program(comm, np.arange(8, dtype=np.float32)), 1)[1])


def test_a_reduction_of_a_derived_datatype_gives_no_verdict():
    with pytest.raises(NoVerdictError, match="a reduction of a d"):
        run(lambda comm: comm.Allreduce(None, [np.zeros(8, np.float32), 1, every_other(0)]))


@pytest.mark.parametrize(("tag", "remarks"), [(32_767, 0), (32_768, 1)])
def test_a_large_tag_is_unportable_but_not_wrong(tag, remarks):
    ranks, result = run(lambda comm: comm.sendrecv("text", 0, tag), 1)
    assert result == "text"
    assert [text[:17] for text in ranks.remarks.values()] == ["the tag 32,768 at"] * remarks


SWING = """
import numpy as np
from mpi4py import MPI

def peer(rank, step, size):
    distance = (1 - (-2) ** (step + 1)) // 3
    return (rank - distance if rank % 2 else rank + distance) % size

def reached(rank, step, size):
    later = range(step, size.bit_length() - 1)
    return [rank, *(block for each in later for block in reached(peer(rank, each, size), each + 1, size))]

def allreduce(comm, buffer):
    rank, size = comm.rank, comm.size
    edges = np.arange(size + 1) * buffer.size // size
    def datatype(rank, step):
        blocks = sorted(reached(rank, step + 1, size))
        return MPI.FLOAT.Create_indexed(np.diff(edges)[blocks], edges[blocks]).Commit()
    steps = range(size.bit_length() - 1)
    for step in steps:
        other = peer(rank, step, size)
        incoming = np.zeros_like(buffer)
        comm.Sendrecv([buffer, 1, datatype(other, step)], other, 0, [incoming, 1, datatype(rank, step)], other)
        buffer += incoming
    for step in {order}(steps):
        other = peer(rank, step, size)
        comm.Sendrecv([buffer, 1, datatype(rank, step)], other, 0, [buffer, 1, datatype(other, step)], other)
"""


def test_swing_with_indexed_types_gets_a_true_verdict_and_its_steps(tmp_path):
    (tmp_path / "right.py").write_text(SWING.format(order="reversed"))
    (tmp_path / "wrong.py").write_text(SWING.format(order="list"))
    assert verify_function(f"explicit:{tmp_path}/right.py:allreduce", [4])
    with pytest.raises(ScheduleError, match="wrong sum"):
        verify_function(f"explicit:{tmp_path}/wrong.py:allreduce", [4])
    assert len(schedule_of(f"explicit:{tmp_path}/right.py:allreduce", [0] * 4, 1024).messages.steps) == 4
