"""Network interfaces: the file server of a path, the route to it, and traffic counters."""

import socket

import psutil
import pytest

from hpcdist.tools.doctor.storage import judge_routes
from hpcdist.util.host import interfaces
from hpcdist.util.host.mounts import mount_of


@pytest.mark.parametrize(
    ("source", "server"),
    [
        ("nas:/home", "nas"),
        ("10.1.0.4@o2ib:/scratch", "10.1.0.4"),
        ("10.1.0.4@tcp1:/scratch", "10.1.0.4"),
        ("user@store.example.org:/srv/data", "store.example.org"),
        ("[fe80::1]:/export", "fe80::1"),
        ("/dev/sda1", ""),
        ("tmpfs", ""),
        ("overlay", ""),
    ],
)
def test_servers_are_parsed_from_mount_sources(source, server):
    assert interfaces.server_of(source) == server


def test_the_server_of_a_path_is_found(tmp_path, monkeypatch):
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mounts").write_text(f"/dev/sda1 / ext4 rw 0 0\n10.0.0.9:/home {tmp_path} nfs4 rw,flock 0 0\n")
    monkeypatch.setattr(psutil, "PROCFS_PATH", str(tmp_path))
    assert mount_of(tmp_path / "run").server == "10.0.0.9"
    assert mount_of(tmp_path.parent).server == ""


def test_routes_to_a_server_are_found():
    assert interfaces.interface_for_host("127.0.0.1") == "lo"
    assert interfaces.interface_for_host("no.such.host.invalid") == ""
    assert set(interfaces.traffic()) >= set(psutil.net_io_counters(pernic=True)) - {"lo"}


def test_traffic_is_counted_from_a_starting_point(monkeypatch):
    monkeypatch.setattr(interfaces, "traffic", lambda: {"eth0": (150, 70), "eth1": (9, 9), "ib0": (5, 0)})
    assert interfaces.since({"eth0": (100, 70), "eth1": (9, 9)}) == {
        "eth0": {"sent": 50, "received": 0},
        "ib0": {"sent": 5, "received": 0},
    }


def test_the_doctor_reports_a_shared_network():
    assert not [*judge_routes({"n1": ("", "", "eth0")})]
    (apart,) = judge_routes({"n1": ("nas", "eth1", "ib0")})
    assert apart.found == "file server nas via eth1, other ranks via ib0"
    (together,) = judge_routes({"n1": ("nas", "ib0", "ib0")})
    assert "share this interface: use --checkpoint-rate" in together.found


def test_addresses_are_those_that_psutil_lists(monkeypatch):
    monkeypatch.delenv("HPCDIST_INTERFACE", raising=False)
    listed = [end.address for ends in psutil.net_if_addrs().values() for end in ends if end.family == socket.AF_INET]
    assert sorted(interfaces._ipv4_addresses()) == sorted(listed)
    assert sorted(interfaces.addresses()) == sorted(each for each in listed if not each.startswith("127."))
