"""The TCP transport between ranks of different jobs, tested with several ranks in one process."""

import json
import os
import pickle
import queue
import socket
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest
from support.waiting import eventually

from hpcdist.controller.attach import announced, reach, read_address
from hpcdist.controller.channel import Channel
from hpcdist.controller.frames import HEAD, MESSAGE, Peer, _Part
from hpcdist.controller.tcp import TcpTransport
from hpcdist.errors import LaunchError
from hpcdist.transport import TransferError
from hpcdist.transport.keyed import KeyedReceive
from hpcdist.util.backoff import wait_until
from hpcdist.util.listener import (
    LENGTH,
    NONCE,
    RECORD,
    Connection,
    Listener,
    ask,
    authenticate,
    connect,
    signed_record,
    write,
)
from hpcdist.util.watchdog import _MainThread

SECRET = b"known to both"
KEY = np.arange(7)


@pytest.fixture
def ranks(monkeypatch):
    """Three transports that know each other's addresses."""
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")
    found = [TcpTransport(rank, SECRET) for rank in range(3)]
    for each in found:
        each.meet({other.rank: other.contact for other in found})
    yield found
    for each in found:
        each.end()


def until(test, ranks):
    """Poll all ranks until `test()` is true."""
    wait_until(lambda: [rank.poll() for rank in ranks] and test())


# --- authentication ---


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


def test_client_with_the_secret_is_answered(listener):
    found, heard = listener
    assert ask(found.contact, SECRET, {"a": [1, None]}) == "yes"
    assert heard == [{"a": [1, None]}]


def test_client_without_the_secret_is_rejected(listener):
    found, heard = listener
    with pytest.raises(OSError, match=r"does not know this run's shared secret|reset|peer closed the connection"):
        ask(found.contact, b"a guess", {"a": 1})
    assert heard == []


def test_client_that_echoes_the_handshake_is_rejected(listener):
    found, heard = listener
    with socket.create_connection(("127.0.0.1", found.contact.port)) as line:
        for _ in range(2):  # the nonce, then the proof
            line.sendall(line.recv(NONCE, socket.MSG_WAITALL))
        line.sendall(LENGTH.pack(2) + b"{}")
        assert line.recv(1) == b""
    assert heard == []


def test_unauthenticated_client_does_not_block_other_clients(listener):
    found, heard = listener
    with socket.create_connection(("127.0.0.1", found.contact.port)) as line:
        line.sendall(b"GET / HTTP/1.1\r\n\r\n" + 100 * b"x")
        assert ask(found.contact, SECRET, {}) == "yes"
    assert heard == [{}]


def test_oversized_request_is_not_read(listener):
    found, heard = listener
    with Connection(socket.create_connection(("127.0.0.1", found.contact.port)), 60) as line:
        authenticate(line, SECRET, listens=False)
        line.sendall(LENGTH.pack(1 << 31))
        assert line.recv(1) == b""
    assert heard == []


@pytest.mark.parametrize("nbytes", [RECORD - 11, RECORD - 10, RECORD - 9, 3 * RECORD])
def test_request_of_several_records_arrives_whole(listener, nbytes):
    found, heard = listener
    assert ask(found.contact, SECRET, {"ab": "x" * nbytes}) == "yes"
    assert heard == [{"ab": "x" * nbytes}]


# --- signatures ---


def changed(data, index):
    return data[:index] + bytes([data[index] ^ 1]) + data[index + 1 :]


# What is sent in place of two messages of the same length, and how many of the originals are accepted.
FAULTS = {
    "none": (lambda first, second: first + second, 2),
    "changed header": (lambda first, second: changed(first, 4) + second, 0),
    "changed content": (lambda first, second: first + changed(second, len(second) - NONCE - 1), 1),
    "changed signature": (lambda first, second: first + changed(second, len(second) - 1), 1),
    "repeated": (lambda first, second: first + first, 1),
    "reordered": (lambda first, second: second + first, 0),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_only_unchanged_frames_in_their_order_are_delivered(ranks, caplog, fault):
    alter, accepted = FAULTS[fault]
    with connect(ranks[0].contact, SECRET, {"peer": 1, "silent": False}) as line:
        sender, frames = Peer(0, print), []
        for content in (b"one", b"two"):
            sender.put(MESSAGE, 5, [content])
            frames.append(bytes(sender._sign(line)))
        line.sendall(alter(*frames))
    until(lambda: ranks[0].lost, ranks[:1])
    assert [*ranks[0].came] == [(1, 5, b"one"), (1, 5, b"two")][:accepted]
    assert ("wrong signature" in caplog.text) == (accepted < 2)


@pytest.mark.parametrize("fault", FAULTS)
def test_only_unchanged_messages_of_a_client_are_unpickled(ranks, fault):
    alter, accepted = FAULTS[fault]
    arrived = queue.Queue()
    ranks[0].services["connect"] = arrived.put
    with connect(ranks[0].contact, SECRET, {"question": "connect"}) as line:
        line.sendall(alter(*(signed_record(line.sent, memoryview(pickle.dumps(text))) for text in ("one", "two"))))
    with closing(Channel(arrived.get(timeout=60))) as channel:
        assert [channel.receive() for _ in range(accepted)] == ["one", "two"][:accepted]
        with pytest.raises(PermissionError if accepted < 2 else ConnectionResetError):
            channel.receive()


@pytest.mark.parametrize("is_changed", [False, True])
def test_arrays_are_signed_unless_the_connection_is_local(ranks, monkeypatch, is_changed):
    monkeypatch.setattr(Connection, "getpeername", lambda self: ("127.0.0.1", 1))  # as behind a relay
    values = np.arange(RECORD, dtype=np.int32)
    receive = ranks[0].receive_keyed(KEY.copy(), arrived := np.zeros_like(values), 1, 3)

    def send(connection, data):
        return socket.socket.send(connection, changed(bytes(data), 99) if is_changed and len(data) > 999 else data)

    monkeypatch.setattr(Connection, "send", send)
    receive.start()
    ranks[1].send_keyed(KEY, values, 0, 3).start()
    until(lambda: receive.complete or ranks[0].lost, ranks)
    assert (receive.complete, np.array_equal(arrived, values)) == (not is_changed, not is_changed)


def test_no_two_directions_or_connections_have_the_same_key(ranks):
    signatures = set()
    for _ in range(2):
        with Connection(socket.create_connection(("127.0.0.1", ranks[0].contact.port)), 60) as line:
            authenticate(line, SECRET, listens=False)
            signatures |= {line.sent.digest(), line.received.digest()}
    assert len(signatures) == 4


# --- the controller address file ---


def test_controller_file_is_readable_only_by_its_owner(tmp_path, listener):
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


def test_file_of_a_newer_controller_is_not_removed(tmp_path, listener):
    file = tmp_path / "controller.json"
    with announced(file, listener[0].contact, SECRET):
        later = announced(file, listener[0].contact, b"another")
        later.__enter__()
    assert read_address(file).secret == b"another".hex()


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", json.dumps({"contact": 1, "secret": "", "folder": "", "command": []})]
)
def test_invalid_controller_file_is_rejected(tmp_path, text):
    file = tmp_path / "controller.json"
    file.touch(0o600)
    file.write_text(text)
    with pytest.raises(LaunchError, match="is not a valid controller file"):
        read_address(file)


def test_unreachable_controller_is_reported(tmp_path, listener):
    file = tmp_path / "controller.json"
    with announced(file, listener[0].contact, SECRET):
        listener[0].close()
        with pytest.raises(LaunchError, match="cannot reach a controller"):
            reach(file, "anything", 0)


# --- messages ---


def test_unkeyed_messages_arrive_complete_and_in_order(ranks):
    sent = [(kind, bytes([kind]) * size) for kind, size in enumerate([0, 1, 5 << 20, 0, 3, 70000])]
    for kind, content in sent:
        for rank in (0, 1):
            ranks[2].send(rank, kind, content)
    for rank in (0, 1):
        until(lambda rank=rank: len(ranks[rank].came) == len(sent), ranks)
        assert [*ranks[rank].came] == [(2, kind, content) for kind, content in sent]


@pytest.mark.parametrize("shape", [(0,), (1,), (3, 5), (1 << 18, 3)])
@pytest.mark.parametrize("dtype", ["i1", "f8", "c16"])
def test_arrays_are_exchanged_in_both_directions_concurrently(ranks, shape, dtype):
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


def test_keyed_send_waits_for_the_matching_receive(ranks):
    """This bounds the memory that a slow receiver needs."""
    source, target = np.arange(4.0), np.zeros(4)
    send, receive = ranks[0].send_keyed(KEY, source, 1, 5), ranks[1].receive_keyed(KEY.copy(), target, 0, 5)
    ranks[0].send(1, 0, b"after that")
    send.start()
    until(lambda: ranks[1].came, ranks)
    assert not send.test()
    source[:] = 7  # the pending send must see this change
    receive.start()
    until(lambda: send.test() and receive.test(), ranks)
    assert target.tolist() == [7] * 4


def test_message_length_mismatch_is_an_error(ranks):
    send = ranks[0].send_keyed(KEY, np.zeros(3), 1, 5)
    receive = ranks[1].receive_keyed(KEY.copy(), np.zeros(4), 0, 5)
    send.start()
    receive.start()
    with pytest.raises(TransferError, match="rank 0 sent 80 bytes but 88 were expected"):
        until(receive.test, ranks)


def test_message_for_a_freed_receive_is_discarded(ranks):
    memory = np.zeros(1 << 20)
    send, receive = ranks[0].send_keyed(KEY, memory + 1, 1, 5), ranks[1].receive_keyed(KEY.copy(), memory, 0, 5)
    receive.start()
    receive.free()
    send.start()
    until(send.test, ranks)
    ranks[0].send(1, 3, b"next")
    until(lambda: ranks[1].came, ranks)
    assert not memory.any()


def test_failed_rank_is_detected_by_its_peers_and_blocks_no_sender(ranks):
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


def test_rank_that_never_connected_is_reported_lost(ranks):
    ranks[0].end()
    ranks[1].send(0, 1, b"anybody?")
    until(lambda: ranks[1].lost, ranks[1:])
    assert [*ranks[1].lost] == [0]


@pytest.mark.parametrize(
    ("what", "nbytes", "said"), [(MESSAGE, 1 << 60, "a message from rank 1 needs about"), (9, 0, "unknown type 9")]
)
def test_impossible_frame_ends_the_connection_with_a_message(ranks, caplog, what, nbytes, said):
    ranks[1]._peer(0)._out += [_Part(memoryview(HEAD.pack(what, 0, nbytes))), _Part()]
    ranks[1]._write(ranks[1]._peer(0))
    until(lambda: ranks[0].lost, ranks)
    assert [*ranks[0].lost] == [1]
    assert said in caplog.text


def test_the_watchdog_does_not_take_the_pause_of_an_idle_rank_for_a_hang(ranks):
    main = _MainThread()
    alarm, waker = socket.socketpair()

    def is_pausing():
        main.progress()
        return "readable.poll(" in main.describe()

    def observe():
        with waker:  # closing it ends the pause
            eventually(is_pausing)
            return main.progress()

    with alarm, ThreadPoolExecutor(1) as pool:
        observed = pool.submit(observe)
        ranks[0].pause(600, alarm.fileno())
    assert observed.result() is None
