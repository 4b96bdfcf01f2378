"""Messages between ranks of different jobs, over TCP: here, several ranks of one process."""

import json
import os
import socket
import stat

import numpy as np
import pytest

from hpcdist.controller.attach import announced, reach, read_address
from hpcdist.errors import LaunchError
from hpcdist.transport import TransferError
from hpcdist.transport.keyed import KeyedReceive
from hpcdist.transport.tcp import TcpTransport
from hpcdist.util.backoff import wait_until
from hpcdist.util.listener import LENGTH, NONCE, Listener, ask, authenticate, write

SECRET = b"known to both"
KEY = np.arange(7)


@pytest.fixture
def ranks():
    """Three of them; each knows where the others are."""
    found = [TcpTransport(rank, SECRET) for rank in range(3)]
    for each in found:
        each.meet({other.rank: other.contact for other in found})
    yield found
    for each in found:
        each.end()


def until(test, ranks):
    """Let all ranks move messages until something is so."""
    wait_until(lambda: [rank.look() for rank in ranks] and test())


# --- who may speak ---


@pytest.fixture
def listener():
    heard = []

    def greet(question, connection):
        with connection:
            heard.append(question)
            write(connection, "yes")

    found = Listener(SECRET, greet)
    yield found, heard
    found.close()


def test_who_knows_the_secret_is_answered(listener):
    found, heard = listener
    assert ask(found.contact, SECRET, {"a": [1, None]}) == "yes"
    assert heard == [{"a": [1, None]}]


def test_who_does_not_know_the_secret_is_not_heard(listener):
    found, heard = listener
    with pytest.raises(OSError, match=r"does not know this run's shared secret|reset|peer closed the connection"):
        ask(found.contact, b"a guess", {"a": 1})
    assert heard == []


def test_who_gives_back_what_it_hears_is_not_heard(listener):
    found, heard = listener
    with socket.create_connection(("127.0.0.1", found.contact.port)) as line:
        for _ in range(2):  # the nonce, then the proof
            line.sendall(line.recv(NONCE, socket.MSG_WAITALL))
        line.sendall(LENGTH.pack(2) + b"{}")
        assert line.recv(1) == b""
    assert heard == []


def test_a_stranger_who_talks_at_once_is_cut_off_and_others_are_answered(listener):
    found, heard = listener
    with socket.create_connection(("127.0.0.1", found.contact.port)) as line:
        line.sendall(b"GET / HTTP/1.1\r\n\r\n" + 100 * b"x")
        assert ask(found.contact, SECRET, {}) == "yes"
    assert heard == [{}]


def test_a_question_without_end_is_not_read(listener):
    found, heard = listener
    with socket.create_connection(("127.0.0.1", found.contact.port)) as line:
        authenticate(line, SECRET, listens=False)
        line.sendall(LENGTH.pack(1 << 31))
        assert line.recv(1) == b""
    assert heard == []


# --- the file ---


def test_only_its_user_can_read_where_a_controller_is(tmp_path, listener):
    file = tmp_path / "controller.json"
    before = os.umask(0)
    try:
        with announced(file, listener[0].contact, SECRET):
            assert stat.S_IMODE(file.stat().st_mode) == 0o600
            assert read_address(file).contact == listener[0].contact
            assert reach(file, "anything", 0)[1] == "yes"
            file.chmod(0o640)
            with pytest.raises(LaunchError, match="inaccessible to other users"):
                read_address(file)
    finally:
        os.umask(before)
    assert not file.exists()


def test_a_file_of_a_later_controller_stays(tmp_path, listener):
    file = tmp_path / "controller.json"
    with announced(file, listener[0].contact, SECRET):
        later = announced(file, listener[0].contact, b"another")
        later.__enter__()
    assert read_address(file).secret == b"another".hex()


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", json.dumps({"contact": 1, "secret": "", "folder": "", "command": []})]
)
def test_a_file_that_is_none_of_a_controllers_is_refused(tmp_path, text):
    file = tmp_path / "controller.json"
    file.touch(0o600)
    file.write_text(text)
    with pytest.raises(LaunchError, match="is not a valid controller file"):
        read_address(file)


def test_a_controller_that_is_gone_is_said_to_be(tmp_path, listener):
    file = tmp_path / "controller.json"
    with announced(file, listener[0].contact, SECRET):
        listener[0].close()
        with pytest.raises(LaunchError, match="cannot reach a controller"):
            reach(file, "anything", 0)


# --- messages ---


def test_messages_by_themselves_come_in_order_and_whole(ranks):
    sent = [(kind, bytes([kind]) * size) for kind, size in enumerate([0, 1, 5 << 20, 0, 3, 70000])]
    for kind, content in sent:
        for rank in (0, 1):
            ranks[2].send(rank, kind, content)
    for rank in (0, 1):
        until(lambda rank=rank: len(ranks[rank].came) == len(sent), ranks)
        assert [*ranks[rank].came] == [(2, kind, content) for kind, content in sent]


@pytest.mark.parametrize("shape", [(0,), (1,), (3, 5), (1 << 18, 3)])
@pytest.mark.parametrize("dtype", ["i1", "f8", "c16"])
def test_arrays_go_to_where_they_are_wanted_both_ways_at_once(ranks, shape, dtype):
    one, other = ranks[:2]
    sources = [np.arange(np.prod(shape)).reshape(shape).astype(dtype) + rank for rank in range(2)]
    targets = [np.zeros_like(source) for source in sources]
    messages = [
        one.send_keyed(KEY, sources[0], 1, 9),
        other.send_keyed(KEY, sources[1], 0, 9),
        KeyedReceive(one, KEY, targets[1], 1, 9),
        KeyedReceive(other, KEY, targets[0], 0, 9),
    ]
    for _ in range(3):
        for target in targets:
            target[...] = 0
        for message in messages:
            message.start()
        until(lambda: all(message.test() for message in messages), ranks)
        for source, target in zip(sources, targets, strict=True):
            np.testing.assert_array_equal(source, target)


def test_a_message_leaves_only_when_it_is_wanted(ranks):
    """So that a slow receiver has never more of them than it has memory for."""
    source, target = np.arange(4.0), np.zeros(4)
    send, receive = ranks[0].send_keyed(KEY, source, 1, 5), ranks[1].receive_keyed(KEY.copy(), target, 0, 5)
    ranks[0].send(1, 0, b"after that")
    send.start()
    until(lambda: ranks[1].came, ranks)
    assert not send.test()
    source[:] = 7  # which a bound send would have to see
    receive.start()
    until(lambda: send.test() and receive.test(), ranks)
    assert target.tolist() == [7] * 4


def test_a_message_of_another_length_is_an_error(ranks):
    send = ranks[0].send_keyed(KEY, np.zeros(3), 1, 5)
    receive = ranks[1].receive_keyed(KEY.copy(), np.zeros(4), 0, 5)
    send.start()
    receive.start()
    with pytest.raises(TransferError, match="rank 0 sent 80 bytes but 88 were expected"):
        until(receive.test, ranks)


def test_what_nobody_waits_for_any_more_goes_nowhere(ranks):
    memory = np.zeros(1 << 20)
    send, receive = ranks[0].send_keyed(KEY, memory + 1, 1, 5), ranks[1].receive_keyed(KEY.copy(), memory, 0, 5)
    receive.start()
    receive.free()
    send.start()
    until(send.test, ranks)
    ranks[0].send(1, 3, b"next")
    until(lambda: ranks[1].came, ranks)
    assert not memory.any()


def test_who_dies_is_missed_by_those_that_it_spoke_with_and_holds_up_nobody(ranks):
    ranks[2].send(0, 1, b"last words")
    ranks[1].send(0, 1, b"mine")
    until(lambda: len(ranks[0].came) == 2, ranks)
    stuck = ranks[0].send_keyed(KEY, np.zeros(9), 2, 5)
    stuck.start()
    ranks[2].end()
    until(lambda: ranks[0].lost, ranks[:2])
    assert [*ranks[0].lost] == [2]
    assert stuck.test()
    ranks[0].send(2, 1, b"to the dead")
    ranks[0].send(1, 1, b"to the living")
    until(lambda: ranks[1].came, ranks[:2])
    assert not ranks[1].lost


def test_a_rank_that_was_never_there_is_lost(ranks):
    ranks[0].end()
    ranks[1].send(0, 1, b"anybody?")
    until(lambda: ranks[1].lost, ranks[1:])
    assert [*ranks[1].lost] == [0]
