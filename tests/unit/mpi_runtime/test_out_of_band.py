"""Out-of-band hang diagnosis: which rank is blamed, given each rank's state and reachability."""

import gc
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref

import numpy as np
import pytest

from hpcdist.mpi import out_of_band
from hpcdist.mpi.out_of_band import BUSY, CUT, DEAD, MUTE, STOPPED, WAITS, OutOfBand, Peer, State, verdict
from hpcdist.util.listener import Contact

HERE = socket.gethostname()


def peer(rank, host=HERE):
    return Peer(rank, host, 100 + rank, Contact(host, (), 0), "")


WAITING = {peer(rank): State(WAITS, "a sum") for rank in range(3)}


@pytest.mark.parametrize(
    ("other", "said"),
    [
        (State(DEAD), "rank 7 (process 107 on n2) is gone"),
        (State(STOPPED), "rank 7 (process 107 on n2) is stopped; resume it with kill -CONT 107"),
        (State(MUTE), "rank 7 (process 107 on n2) exists but does not answer"),
        (State(BUSY, "a.py, line 3, in f"), "rank 7 (process 107 on n2) is busy in other code: a.py, line 3, in f"),
        (State(CUT), "rank 7 on n2 cannot be reached: it is down, or cut off from all"),
        (State(WAITS), "all 4 ranks are waiting for each other"),
    ],
)
def test_verdict_names_the_rank_that_blocks_the_others(other, said):
    assert verdict({**WAITING, peer(7, "n2"): other}, {}).startswith(said)


def test_a_single_rank_does_not_wait_for_itself():
    assert verdict({peer(0): State(WAITS)}, {}) == "this job has no other rank that could be the cause"


def test_cut_link_is_distinguished_from_a_failed_host():
    lost = peer(7, "n2")
    assert f"the link from {HERE} is cut, as n3 reaches it" in verdict({**WAITING, lost: State(CUT)}, {lost: "n3"})


def test_busy_rank_is_not_blamed_when_another_is_dead():
    found = verdict({peer(0): State(BUSY, "f"), peer(1): State(DEAD), peer(2): State(WAITS)}, {})
    assert "rank 1" in found
    assert "rank 0" not in found


@pytest.fixture
def own(monkeypatch):
    """This process as a rank that answers out-of-band queries."""
    monkeypatch.delenv("HPCDIST_TIMEOUT", raising=False)
    monkeypatch.setattr(out_of_band, "OUT_OF_BAND", found := OutOfBand())
    return found


def test_query_is_answered_only_with_the_correct_secret(own):
    me = own.peer(0)
    assert own.ask(me, "state")[0] == WAITS
    assert own.ask(me._replace(secret="0123"), "state", limit=0.5) == (MUTE, None)


@pytest.mark.parametrize("connection_ends", [False, True])
def test_abort_waits_for_later_ranks_after_one_that_exits_without_replying(own, monkeypatch, connection_ends):
    exiting, saving = OutOfBand(), OutOfBand()
    asked = []
    done = threading.Event()

    def exit_without_replying(question, about):
        exiting.close()
        if not connection_ends:
            done.wait()  # as in MPI_Finalize
        raise OSError

    monkeypatch.setattr(exiting, "answer", exit_without_replying)
    monkeypatch.setattr(saving, "answer", lambda question, about: asked.append(question))
    own.meet([own.peer(0), exiting.peer(1), saving.peer(2)])
    own.finish_work_of_others()
    done.set()
    assert asked[0] == "finish"


@pytest.mark.parametrize("question", ["state", "standstill"])
def test_answering_keeps_no_array_of_the_main_thread_alive(own, question):
    def wait_with_an_array():
        array = np.zeros(1)
        answering = threading.Thread(target=own.answer, args=(question, {}))
        answering.start()
        answering.join()
        return weakref.ref(array)

    gc.disable()
    try:
        assert wait_with_an_array()() is None
    finally:
        gc.enable()


def test_no_listener_is_started_when_the_timeout_is_off(own, monkeypatch):
    monkeypatch.setenv("HPCDIST_TIMEOUT", "off")
    assert own.peer(0) is None


def test_stopped_and_dead_processes_are_detected(own):
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        there = own.peer(1)._replace(process=other.pid)
        own.meet([own.peer(0), there])
        assert own.state(there).kind in (WAITS, BUSY)
        other.send_signal(signal.SIGSTOP)
        os.waitpid(other.pid, os.WUNTRACED)
        assert own.state(there).kind == STOPPED
        assert "rank 1 is not killed" in own.find(evict=True)
        assert not own.answer("evict", {"process": other.pid})
        own.tolerates_failures = True
        assert "rank 1 was killed" in own.blame(evict=True)
        other.wait(10)
        assert own.state(there).kind == DEAD


@pytest.mark.parametrize("is_rank", [False, True], ids=["stopped stranger", "running rank"])
def test_only_a_known_and_stopped_rank_is_evicted(own, is_rank):
    own.tolerates_failures = True
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        own.meet([own.peer(0), *[own.peer(1)._replace(process=other.pid)] * is_rank])
        if not is_rank:
            other.send_signal(signal.SIGSTOP)
            os.waitpid(other.pid, os.WUNTRACED)
        assert own.ask(own.peer(0), "evict", process=other.pid) == (WAITS, False)
        other.send_signal(signal.SIGCONT)
        other.communicate(b"\n")
        assert other.returncode == 0


def test_unresponsive_rank_is_not_killed(own, monkeypatch):
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        own.meet([own.peer(0), own.peer(1)._replace(process=other.pid)])
        monkeypatch.setattr(own, "state", lambda peer: State(MUTE if peer.rank else WAITS))
        said = own.blame(evict=True)
        assert "does not answer" in said
        assert "was killed" not in said
        assert other.poll() is None


def test_one_that_is_at_work_says_where(own):
    """A busy rank reports its current stack location, which here includes this function's name."""
    found = []
    thread = threading.Thread(target=lambda: found.append(out_of_band.own_state()))
    thread.start()
    while not found:
        time.sleep(0.001)
    assert found[0].kind == BUSY
    assert "test_one_that_is_at_work_says_where" in found[0].text
