"""A sweep checks and times `hpcdist.explicit`, and a user's function of (comm, buffer)."""

import json

import pytest
from mpi4py import MPI
from support.sweep_cases import options
from support.sweep_ranks import folder

from hpcdist.algorithms.custom import EXPLICIT_MAIN
from hpcdist.collectives.call import calls
from hpcdist.errors import AgreedError
from hpcdist.sweep.collectives import WITH_PHASES
from hpcdist.sweep.run import Sweep

__all__ = ["folder"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)

OWN = """
from mpi4py import MPI

def right(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer)

def drops_a_chunk(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer[: buffer.size // 2])

def returns_a_copy(comm, buffer):
    return comm.allreduce(buffer)

def is_watched(comm, buffer):
    from hpcdist.util.watchdog import WATCHDOG
    assert f"mine.py:is_watched on {buffer.size} elements" in "".join(WATCHDOG.waits())
    right(comm, buffer)

def schedule(size):
    pass
"""


@pytest.fixture
def own(folder):
    if MPI.COMM_WORLD.rank == 0:
        (folder / "mine.py").write_text(OWN)
    MPI.COMM_WORLD.Barrier()
    return f"explicit:{folder}/mine.py:"


def swept(comm, folder, code=0, **changes):
    assert Sweep(comm, options(json=folder / "s.json", samples=1, **changes)).run() == code
    return json.loads((folder / "s.json").read_text())["results"]


@pytest.mark.extra_ranks(4, 7)
def test_the_three_algorithms_and_their_phases_are_right(comm, folder):
    changes = {"collective": ",".join(WITH_PHASES), "dtype": ("float32", "bfloat16"), "sizes": (4, 1000)}
    rows = swept(comm, folder, algorithms=EXPLICIT_MAIN, library=False, **changes)
    assert {(row["collective"], row["algorithm"]) for row in rows} == {
        (collective, name) for collective in WITH_PHASES for name in EXPLICIT_MAIN
    }
    assert {(row["wrong"], row["placement"], row["executor"]) for row in rows} == {(0, "in_place", None)}


@pytest.mark.parametrize("collective", WITH_PHASES[1:])
def test_a_phase_that_sends_nothing_is_wrong(comm, folder, monkeypatch, collective):
    monkeypatch.setattr("hpcdist.mpi.watched.WatchedComm.Sendrecv", lambda *_: None)
    rows = swept(comm, folder, 1, collective=collective, algorithms=EXPLICIT_MAIN, library=False, sizes=(1000,))
    assert all(row["wrong"] for row in rows)


@pytest.mark.parametrize(("function", "code"), [("right", 0), ("drops_a_chunk", 1), ("returns_a_copy", 1)])
def test_a_users_function_is_checked_and_never_enters_the_table(comm, folder, own, function, code):
    rows = swept(comm, folder, code, algorithms=("ring", own + function), library=False, tune=folder / "t.json")
    assert {row["algorithm"] for row in rows if row["wrong"]} == ({own + function} if code else set())
    assert own + function in {row["algorithm"] for row in rows}
    assert "explicit" not in json.dumps(json.loads((folder / "t.json").read_text())["rules"])


@pytest.mark.parametrize(("function", "said"), [("schedule", r"function of \(comm, buffer\)"), ("gone", "no function")])
def test_an_unsuitable_function_is_refused_on_all_ranks(comm, own, function, said):
    with pytest.raises(AgreedError, match=said):
        Sweep(comm, options(algorithms=(own + function,)))


def test_a_function_without_its_prefix_is_told_to_add_it(comm, own):
    with pytest.raises(AgreedError, match=f"as {own}right"):
        Sweep(comm, options(algorithms=(own.removeprefix("explicit:") + "right",)))


def test_the_watchdog_knows_of_a_running_function(comm, folder, own):
    assert swept(comm, folder, algorithms=(own + "is_watched",), library=False, sizes=(8,))


def test_auto_and_blocking_calls_are_timed_and_never_enter_the_table(comm, folder, monkeypatch):
    called = set()
    real = calls.allreduce
    monkeypatch.setattr(calls, "allreduce", lambda *given, **more: called.add(given[3]) or real(*given, **more))
    names = "auto", "call:auto", "call:binary_blocks", "ring"
    rows = swept(comm, folder, algorithms=names, library=False, tune=folder / "t.json")
    assert {(row["algorithm"], row["wrong"]) for row in rows} == {(name, 0) for name in names}
    assert called == {"auto", "binary_blocks"}
    (rule,) = json.loads((folder / "t.json").read_text())["rules"]
    assert [bracket["algorithm"] for bracket in rule["choose"]] == ["ring"]
