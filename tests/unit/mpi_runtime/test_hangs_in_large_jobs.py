"""The diagnosis of a hang in a job of 32 hosts with 128 ranks each, one of them silent. Only TCP is replaced."""

import json
import socket
import threading
from collections import Counter

import pytest

from hpcdist.mpi import out_of_band
from hpcdist.mpi.out_of_band import WAITS, OutOfBand, Peer
from hpcdist.util import watchdog
from hpcdist.util.listener import Contact

HOSTS, PER_HOST = 32, 128


def job(monkeypatch, silent, fail):
    """Return the lowest live rank and the count of its requests by host. `fail` stands for a request to `silent`."""
    asked = Counter()

    def ask(contact, secret, said, *_):
        asked[contact.host] += 1
        if contact.host == f"n{silent}":
            fail()
        about = said["about"]
        states = {rank: [WAITS, ""] for rank in about.get("ranks", ())}
        return json.loads(json.dumps({"states": states, "state": [WAITS, ""], "reach": "cut"}[said["question"]]))

    monkeypatch.setattr(out_of_band, "ask", ask)
    me, own = OutOfBand(), 0 if silent else PER_HOST
    for rank in range(HOSTS * PER_HOST):
        host = f"n{rank // PER_HOST}"
        me.meet([Peer(rank, host, rank, Contact(host, (), 1), me._secret if rank == own else "00")])
    monkeypatch.setattr(socket, "gethostname", lambda: f"n{own // PER_HOST}")
    return me, asked


@pytest.mark.parametrize("silent", [0, 17])
def test_silent_host_is_named_after_a_few_requests_per_host(monkeypatch, silent):
    def time_out():
        raise TimeoutError

    me, asked = job(monkeypatch, silent, time_out)
    ranks = f"ranks {silent * PER_HOST}-{silent * PER_HOST + PER_HOST - 1}"
    assert me.blame(evict=False) == f"{ranks} on n{silent} cannot be reached: it is down, or cut off from all"
    assert len(asked) == HOSTS
    assert max(asked.values()) <= 7


@pytest.mark.long
def test_host_is_named_although_requests_to_it_never_return(monkeypatch):
    ended = threading.Event()

    def hang():
        ended.wait()
        raise TimeoutError

    me, _ = job(monkeypatch, 0, hang)
    try:
        assert "ranks 0-127 on n0 cannot be reached" in me.blame(evict=False)
    finally:
        ended.set()


def test_job_is_aborted_although_the_diagnosis_never_returns(monkeypatch, caplog):
    class Stuck:
        progress = describe = staticmethod(lambda: "a sum")

    monkeypatch.setattr(watchdog, "DIAGNOSIS_SECONDS", 0.01)
    dog, stuck, aborted = watchdog.Watchdog(), Stuck(), threading.Event()
    dog._limit, dog._action, dog._watched[stuck] = 0.0, "abort", None
    dog.blame, dog.abort = lambda evict: aborted.wait(), aborted.set
    dog._poll_once()
    dog._poll_once()
    assert aborted.is_set()
    assert "the cause was not found within" in caplog.text
