"""Ports and caches on a machine that other users share."""

import os
import socket
from contextlib import ExitStack

import psutil
import pytest

from hpcdist.util import listener
from hpcdist.util.caches import cached_file
from hpcdist.util.host import interfaces
from hpcdist.util.listener import NONCE, Listener, ask, write

SECRET = b"secret"


def answer(question, connection):
    with connection:
        write(connection, "yes")


@pytest.fixture
def stack():
    with ExitStack() as found:
        yield found


def listen(stack):
    found = Listener(SECRET, answer)
    stack.callback(found.close)
    return found


def idle_client(stack, server):
    return stack.enter_context(socket.create_connection(("127.0.0.1", server.contact.port), 60))


def test_oldest_idle_connections_give_way_to_a_real_client(monkeypatch, stack):
    monkeypatch.setattr(listener, "MAX_HANDSHAKES", 4)
    monkeypatch.setattr(listener, "LIMIT", 600)
    server = listen(stack)
    idle = [idle_client(stack, server) for _ in range(8)]
    assert ask(server.contact, SECRET, {}, 60, 60) == "yes"
    assert len(server._handshakes) <= 4
    assert len(idle[0].recv(100)) == NONCE
    assert idle[0].recv(1) == b""


def test_handshake_that_trickles_in_is_ended(monkeypatch, stack):
    monkeypatch.setattr(listener, "LIMIT", 0.3)
    client = idle_client(stack, listen(stack))
    client.recv(NONCE)
    client.sendall(b"x")
    assert client.recv(1) == b""


def test_port_of_a_job_on_one_host_is_on_loopback_and_offers_no_address_to_other_hosts(monkeypatch, stack):
    monkeypatch.delenv("HPCDIST_INTERFACE", raising=False)
    server = listen(stack)
    assert (server._socket.getsockname()[0], server.contact.addresses) == ("127.0.0.1", ())
    assert ask(server.contact, SECRET, {}) == "yes"
    assert interfaces.own_address(on_one_host=False) == ""


def test_cache_is_private_while_it_is_written_and_an_open_one_is_closed(tmp_path, stack):
    stack.callback(os.umask, os.umask(0o022))
    path = tmp_path / "cache" / "data"

    def modes():
        return path.parent.stat().st_mode & 0o777, path.stat().st_mode & 0o777

    cached_file(path, lambda draft: draft.write_text(oct(draft.parent.stat().st_mode & 0o777)))
    assert (path.read_text(), modes()) == ("0o700", (0o700, 0o600))
    path.parent.chmod(0o755)
    path.chmod(0o644)
    assert cached_file(path, lambda draft: draft.write_text("again")).read_text() == "0o700"
    assert modes() == (0o700, 0o600)


def test_port_listens_only_on_the_chosen_interface(monkeypatch, stack):
    monkeypatch.setenv("HPCDIST_INTERFACE", "absent*,l?")
    server = listen(stack)
    assert server.contact.addresses == ("127.0.0.1",) == server._socket.getsockname()[:1]
    assert ask(server.contact, SECRET, {}) == "yes"


def test_interface_with_only_ipv6_is_used(monkeypatch, stack):
    ends = [end for end in psutil.net_if_addrs()["lo"] if end.family == socket.AF_INET6]
    if not ends:
        pytest.skip("the loopback interface has no IPv6 address")
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"lo": ends})
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")
    server = listen(stack)
    assert server.contact.addresses == ("::1",)
    assert ask(server.contact, SECRET, {}) == "yes"


def test_unknown_interface_is_refused_with_the_choices(monkeypatch):
    monkeypatch.setenv("HPCDIST_INTERFACE", "absent0")
    with pytest.raises(ValueError, match=r"HPCDIST_INTERFACE=absent0 matches no network interface.* choose from .*lo"):
        interfaces.addresses()


@pytest.mark.parametrize("mode", [0o664, 0o646])
def test_cached_file_that_others_could_write_is_made_again(tmp_path, caplog, stack, mode):
    stack.callback(os.umask, os.umask(0))
    path = cached_file(tmp_path / "data", lambda path: path.write_text("first"))
    assert cached_file(path, lambda path: path.write_text("second")).read_text() == "first"
    path.chmod(mode)
    assert cached_file(path, lambda path: path.write_text("third")).read_text() == "third"
    assert "another user could have written it" in caplog.text
