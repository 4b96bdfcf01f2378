"""The description of the network: each fabric's ports and counters, nodes that differ, and the doctor's use of it."""

import json
from types import SimpleNamespace

import mpi4py
import pytest
from mpi4py import MPI
from support.rdma_ports import INFINIBAND, add_port, write_files

from hpcdist.mpi.network import PROBE_NBYTES, Network, NodeReport, carriers, combine, port_rates
from hpcdist.tools.doctor import network as doctor
from hpcdist.tools.doctor import start
from hpcdist.util.host import interfaces

ROCE = INFINIBAND | {"link_layer": "Ethernet", "rate": "25 Gb/sec (1X EDR)"}


def test_each_fabric_has_its_rate_and_counters(tmp_path):
    assert interfaces.active_ports(tmp_path) == []
    add_port(tmp_path, "mlx5_0")
    add_port(tmp_path, "mlx5_1", INFINIBAND | {"state": "1: DOWN"})
    add_port(tmp_path, "mlx5_2", INFINIBAND | {"counters/port_xmit_data": "N/A (no PMA)", "rate": ""})
    add_port(tmp_path, "mlx5_bond_0", ROCE | {"gid_attrs/ndevs/0": "bond0"})
    write_files(tmp_path, {"class/net/bond0/speed": 50000})
    add_port(tmp_path, "hfi1_0")
    add_port(tmp_path, "rxe0", {"rate": "2.5 Gb/sec", "hw_counters/sent_pkts": 3, "hw_counters/rcvd_pkts": 4})
    add_port(tmp_path, "rdmap16s27", {"hw_counters/tx_bytes": 5, "hw_counters/rx_bytes": 6})
    (efa := tmp_path / "class/infiniband/rdmap16s27/device").mkdir()
    (efa / "driver").symlink_to("../drivers/efa")
    telemetry = {"telemetry/hni_sts_tx_ok_octets": "7@17.5", "telemetry/hni_sts_rx_ok_octets": "8@17.5"}
    write_files(tmp_path / "class/cxi/cxi0/device", telemetry | {"net/hsn0/speed": 200000})
    write_files(tmp_path / "class/cxi/cxi1/device", {"net/hsn1/operstate": "down"})
    assert {port.name: (port.fabric, port.rate, port.counts()) for port in interfaces.active_ports(tmp_path)} == {
        "mlx5_0/1": ("InfiniBand", 25e9, (4, 8)),
        "mlx5_2/1": ("InfiniBand", None, ()),
        "mlx5_bond_0/1": ("RoCE", 6.25e9, (4, 8)),
        "hfi1_0/1": ("Omni-Path", 25e9, (4, 8)),
        "rxe0/1": ("Soft-RoCE", 2.5e9 / 8, (0, 0, 3, 4)),
        "rdmap16s27/1": ("EFA", None, (5, 6)),
        "cxi0": ("Slingshot", 25e9, (7, 8)),
    }


@pytest.fixture
def ports(tmp_path):
    """Return three InfiniBand ports and a slower one for storage."""
    for number, files in enumerate([INFINIBAND] * 3 + [ROCE]):
        add_port(tmp_path, f"mlx5_{number}", files)
    return interfaces.active_ports(tmp_path)


@pytest.mark.parametrize(
    ("requests", "count"),
    [([""], 3), (["all"], 3), (["mlx5_3:1"], 1), (["mlx5_0:1", "mlx5_1:1"], 2), (["^mlx5_0:1"], 2), (["eth0"], 3)],
)
def test_auto_counts_the_fastest_ports_that_a_rank_may_use(ports, monkeypatch, requests, count):
    monkeypatch.setattr(interfaces, "active_ports", lambda: ports)
    assert len(port_rates(SimpleNamespace(gather=lambda _: requests, bcast=lambda item: item))) == count


def test_only_ports_with_traffic_in_both_directions_have_carried_the_probe(ports):
    traffic = {
        "mlx5_0/1": {"sent": PROBE_NBYTES, "received": PROBE_NBYTES},
        "mlx5_1/1": {"sent": 0, "received": 0, "sent_packets": 64, "received_packets": 64},
        "mlx5_3/1": {"sent": 1000, "received": 1 << 24},
    }
    assert carriers(ports, traffic) == ports[:2]


def test_nodes_that_differ():
    active = {"a/1": "EFA", "b/1": "EFA"}
    healthy = NodeReport("n1", "EFA", {"a/1": 12.5e9, "b/1": 12.5e9}, active)
    unreadable = NodeReport("n2", "unknown", {}, active)
    fallen_back = NodeReport("n3", "TCP", {"eth0": 1e9}, active)
    without_port = NodeReport("n4", "TCP", {"eth0": None}, {})
    assert str(combine([healthy] * 2)) == "EFA over a/1, b/1, 200 Gbit/s per node"
    assert str(combine([healthy, unreadable])) == "EFA over a/1, b/1, rate unknown"
    levels = [
        doctor.judge_network(combine([node] * 2)).level for node in (healthy, unreadable, fallen_back, without_port)
    ]
    assert levels == ["ok", "skip", "warn", "ok"]
    mixed = combine([healthy, fallen_back])
    assert (mixed.transport, mixed.rate, "FI_PROVIDER=efa" in mixed.warning) == ("mixed", 1e9, True)
    assert Network(**json.loads(json.dumps(mixed.to_json()))) == mixed
    assert "no RDMA port is active on n4:" in combine([healthy, fallen_back, without_port]).warning


@pytest.mark.parametrize("registration", [0.01, 1.0])
def test_bandwidth_leaves_out_the_first_use_of_memory(monkeypatch, registration):
    registered = set()

    def exchange(comm, peer, message, turns):
        assert message.all()
        is_new = (message.ctypes.data, message.size) not in registered
        registered.add((message.ctypes.data, message.size))
        return 2 * message.size / 25e9 + (registration if is_new else 0)

    monkeypatch.setattr(doctor, "_exchange", exchange)
    assert doctor._bandwidth(None, 1) == pytest.approx(25e9)


@pytest.mark.parametrize(
    ("threads", "level", "requested"),
    [(True, "funneled", MPI.THREAD_FUNNELED), (True, "invalid", MPI.THREAD_MULTIPLE), (False, "multiple", None)],
)
def test_the_doctor_requests_the_thread_level_of_mpi4py(monkeypatch, threads, level, requested):
    calls = []
    with monkeypatch.context() as patch:
        patch.setattr(mpi4py, "rc", SimpleNamespace(threads=threads, thread_level=level))
        patch.setattr(MPI, "Is_initialized", lambda: False)
        patch.setattr(MPI, "Init", lambda: calls.append(None))
        patch.setattr(MPI, "Init_thread", calls.append)
        start._initialize()
    assert calls == [requested]
