"""Membership accepts each signed datagram once, in order, and only on the rank for which it is meant."""

import pickle
import socket
from contextlib import ExitStack

import pytest

from hpcdist.faults.membership import ANY_RANK, Membership
from hpcdist.faults.quorum import Rules
from hpcdist.faults.quorum_server import DeathNotice


@pytest.fixture
def member(monkeypatch):
    """Return a function that creates a `Membership` whose thread does nothing."""
    monkeypatch.setattr(Membership, "_run", lambda self: None)

    def create(rank, secret=b"secret"):
        listening = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        listening.bind(("127.0.0.1", 0))
        listening.settimeout(60)
        return Membership(rank, listening, {0: []}, secret, Rules())

    with ExitStack() as stack:
        yield create


def datagram(sender, recipient, message):
    return sender._signed(recipient, pickle.dumps((0, message)))


def accepted(receiver, *datagrams):
    for each in datagrams:
        receiver._socket.sendto(each, receiver._socket.getsockname())
    return [message for _ in datagrams if (message := receiver._received())]


def test_repeated_and_overtaken_datagrams_are_dropped(member):
    sender = member(1)
    first, second, third = (datagram(sender, 0, text) for text in "abc")
    assert accepted(member(0), second, second, first, third, second) == ["b", "c"]


def test_changed_and_misdirected_datagrams_and_those_of_another_job_are_dropped(member):
    right = datagram(member(1), 0, "right")
    wrong = right.replace(b"right", b"wrong"), datagram(member(1), 2, "other"), datagram(member(1, b"key"), 0, "job")
    assert accepted(member(0), *wrong, b"", right) == ["right"]


def test_death_notice_counts_once_after_newer_datagrams_and_a_successor_is_heard(member):
    sender = member(1)
    notice, last = datagram(sender, ANY_RANK, DeathNotice(1)), datagram(sender, 0, "last")
    successor = datagram(member(1), 0, "successor")
    assert accepted(member(0), last, notice, successor, notice) == ["last", DeathNotice(1), "successor"]
