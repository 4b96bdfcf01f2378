"""Whom the verdict names, by what ranks do and by who reaches whom."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time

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
def test_who_keeps_the_others_waiting(other, said):
    assert verdict({**WAITING, peer(7, "n2"): other}, {}).startswith(said)


def test_a_link_is_told_from_a_host():
    lost = peer(7, "n2")
    assert f"the link from {HERE} is cut, as n3 reaches it" in verdict({**WAITING, lost: State(CUT)}, {lost: "n3"})


def test_who_is_at_work_is_not_blamed_beside_one_that_is_dead():
    found = verdict({peer(0): State(BUSY, "f"), peer(1): State(DEAD), peer(2): State(WAITS)}, {})
    assert "rank 1" in found
    assert "rank 0" not in found


@pytest.fixture
def own(monkeypatch):
    """This process as a rank that can be asked."""
    monkeypatch.delenv("HPCDIST_TIMEOUT", raising=False)
    monkeypatch.setattr(out_of_band, "OUT_OF_BAND", found := OutOfBand())
    return found


def test_who_knows_the_secret_is_answered(own):
    me = own.peer(0)
    assert own.ask(me, "state")[0] == WAITS
    assert own.ask(me._replace(secret="0123"), "state", limit=0.5) == (MUTE, None)


def test_nothing_listens_where_nobody_is_to_watch(own, monkeypatch):
    monkeypatch.setenv("HPCDIST_TIMEOUT", "off")
    assert own.peer(0) is None


def test_processes_are_seen_to_stop_and_to_end(own):
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        there = own.peer(1)._replace(process=other.pid)
        own.meet([own.peer(0), there])
        assert own.state(there).kind in (WAITS, BUSY)
        other.send_signal(signal.SIGSTOP)
        os.waitpid(other.pid, os.WUNTRACED)
        assert own.state(there).kind == STOPPED
        assert "rank 1 was killed" in own.blame(evict=True)
        other.wait(10)
        assert own.state(there).kind == DEAD


def test_one_that_only_does_not_answer_is_left_alone(own, monkeypatch):
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        own.meet([own.peer(0), own.peer(1)._replace(process=other.pid)])
        monkeypatch.setattr(own, "state", lambda peer: State(MUTE if peer.rank else WAITS))
        said = own.blame(evict=True)
        assert "does not answer" in said
        assert "was killed" not in said
        assert other.poll() is None


def test_one_that_is_at_work_says_where(own):
    found = []
    thread = threading.Thread(target=lambda: found.append(out_of_band.own_state()))
    thread.start()
    while not found:
        time.sleep(0.001)
    assert found[0].kind == BUSY
    assert "test_one_that_is_at_work_says_where" in found[0].text
