import subprocess
import sys

import pytest
from click.testing import CliRunner
from support.pages import ROOT

from hpcdist.tools.cluster import launch, namespaces, plan, state
from hpcdist.tools.cluster.command import cluster as command
from hpcdist.tools.cluster.namespaces import NamespaceError, Process
from hpcdist.tools.cluster.state import Cluster, StateError

MBIT = 10**6
UP = "up", "--hosts", "4", "--rate", "5gbit"


@pytest.mark.parametrize(("text", "seconds"), [("40us", 40e-6), ("40 µs", 40e-6), ("2.5ms", 2.5e-3), ("900ns", 9e-7)])
def test_latencies_have_a_unit(text, seconds):
    assert plan.parse_latency(text) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("text", "bits"),
    [("200mbit", 200 * MBIT), ("1gbit", 10**9), ("2.5 Gbit", 2_500_000_000), ("64kbit", 64_000), ("5000bit", 5000)],
)
def test_rates_are_powers_of_1000(text, bits):
    assert plan.parse_rate(text) == bits
    assert plan.parse_rate(plan.format_rate(bits)) == bits


# tc would read mbps as megabytes per second
@pytest.mark.parametrize("text", ["200", "200mbps", "200 MB", "mbit", "-1mbit", "0mbit", "1bit", "1e3mbit"])
def test_invalid_rate_is_rejected(text):
    with pytest.raises(ValueError, match=r"rate|slow"):
        plan.parse_rate(text)


def test_hosts_are_numbered_and_neighbours_share_a_rack():
    network = plan.network(5, 100 * MBIT, racks=2, rack_rate=10 * MBIT, slow={"n4": MBIT})
    assert [host.name for host in network.hosts] == ["n1", "n2", "n3", "n4", "n5"]
    assert [host.rack for host in network.hosts] == [1, 1, 1, 2, 2]
    assert [host.rate for host in network.hosts] == [100 * MBIT] * 3 + [MBIT, 100 * MBIT]
    assert len({host.address for host in network.hosts} | {plan.HEAD_ADDRESS}) == 6


def test_the_largest_cluster_has_addresses_and_short_enough_names():
    network = plan.network(200, MBIT, racks=200, rack_rate=MBIT)
    assert len({host.address for host in network.hosts}) == 200
    assert len({plan.hardware_address(host.address) for host in network.hosts}) == 200
    assert all(0 < int(part) < 255 for host in network.hosts for part in host.address.split("."))
    commands = plan.switch_commands(network) + [c for h in network.hosts for c in plan.port_commands(network, h, 1)]
    devices = {command[3] for command in commands if command[:3] == ("ip", "link", "add")}
    assert len(devices) == 1 + 200 * 3  # the core, plus a bridge, an uplink and one host port per rack
    assert max(map(len, devices)) <= 15  # the kernel's limit


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ({"hosts": 0}, "1 to 200"),
        ({"hosts": 201}, "got 201"),
        ({"racks": 9, "rack_rate": MBIT}, r"--racks must be .* \(8\), got 9"),
        ({"racks": 2}, "--rack-rate"),
        ({"rack_rate": MBIT}, "--racks"),
        ({"slow": {"n9": MBIT}}, "unknown host 'n9'.*n1 to n8"),
    ],
)
def test_invalid_cluster_is_rejected(arguments, complaint):
    with pytest.raises(ValueError, match=complaint):
        plan.network(**{"hosts": 8, "rate": MBIT, **arguments})


def shapes(commands):
    """Return the token bucket rate in bit/s for each device."""
    return {c[c.index("dev") + 1]: int(c[c.index("rate") + 1].removesuffix("bit")) for c in commands if c[0] == "tc"}


def test_host_links_are_rate_limited_in_both_directions():
    network = plan.network(3, 200 * MBIT, slow={"n2": 20 * MBIT})
    for host, rate in zip(network.hosts, (200, 20, 200), strict=True):
        assert shapes(plan.host_commands(network, host)) == {"eth0": rate * MBIT}
        assert shapes(plan.port_commands(network, host, 77)) == {f"port-{host.name}": rate * MBIT}
    assert shapes(plan.switch_commands(network)) == {}


def test_front_network_has_its_own_rates_and_host_names():
    network = plan.network(2, 200 * MBIT, front_rate=100 * MBIT)
    host = network.hosts[1]
    assert shapes(plan.host_commands(network, host)) == {"eth0": 200 * MBIT, "eth1": 100 * MBIT}
    assert shapes(plan.port_commands(network, host, 77)) == {"port-n2": 200 * MBIT, "front-n2": 100 * MBIT}
    assert "10.78.1.2 n2-front\n" in plan.hosts_file(network)
    assert "front" not in plan.hosts_file(plan.network(2, 200 * MBIT))


def test_racks_connect_only_through_uplinks_limited_in_both_directions():
    network = plan.network(4, 200 * MBIT, racks=2, rack_rate=50 * MBIT)
    commands = plan.switch_commands(network)
    assert shapes(commands) == dict.fromkeys(("up1", "down1", "up2", "down2"), 50 * MBIT)
    plugs = {c[3]: c[5] for c in commands if c[:3] == ("ip", "link", "set") and "master" in c}
    assert plugs == {"up1": "rack1", "down1": "eth0", "up2": "rack2", "down2": "eth0"}
    ports = [plan.port_commands(network, host, 77)[-1] for host in network.hosts]
    assert [c[c.index("master") + 1] for c in ports] == ["rack1", "rack1", "rack2", "rack2"]


def test_mac_addresses_are_fixed_and_rack_bridges_disable_arp():
    network = plan.network(4, MBIT, racks=2, rack_rate=MBIT)
    core = next(c for c in plan.switch_commands(network) if c[:4] == ("ip", "link", "add", "eth0"))
    assert core[core.index("address") + 1] == "02:00:0a:4d:ff:fe"
    again = [plan.port_commands(network, network.hosts[2], pid)[0] for pid in (77, 78)]
    assert {c[c.index("address") + 1] for c in again} == {"02:00:0a:4d:02:03"}
    silent = {c[3] for c in plan.switch_commands(network) if c[4:6] == ("arp", "off")}
    assert silent == {"rack1", "rack2"}


def test_without_racks_hosts_are_plugged_into_the_core():
    network = plan.network(2, MBIT)
    assert all(plan.CORE in plan.port_commands(network, host, 77)[-1] for host in network.hosts)


def test_hosts_file_lists_every_host():
    lines = plan.hosts_file(plan.network(3, MBIT)).splitlines()
    names = {line.split()[1]: line.split()[0] for line in lines}
    assert names == {
        "localhost": "127.0.0.1", "head": "10.77.255.254",
        "n1": "10.77.1.1", "n2": "10.77.1.2", "n3": "10.77.1.3",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("ranks", "hosts", "per_host", "placed"),
    [
        (8, 8, None, [1] * 8),
        (3, 5, None, [1, 1, 1, 0, 0]),
        (9, 4, None, [3, 2, 2, 2]),
        (5, 4, 2, [2, 2, 1, 0]),
        (8, 4, 2, [2, 2, 2, 2]),
    ],
)
def test_ranks_are_placed(ranks, hosts, per_host, placed):
    assert plan.place(ranks, hosts, per_host) == placed


def test_ranks_that_do_not_fit_are_refused():
    with pytest.raises(ValueError, match="9 ranks do not fit on 4 hosts with 2"):
        plan.place(9, 4, 2)


def example(pid=1):
    process = Process.of(pid)
    return Cluster("toy", plan.network(3, MBIT), process, dict.fromkeys(("n1", "n2", "n3"), process))


def test_mpirun_gets_only_hosts_with_ranks_and_uses_tcp_between_them(monkeypatch, tmp_path):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    argv = launch.mpirun(example(), "/opt/mpirun", [2, 1, 0], ["python", "a b.py"])
    assert argv[0] == "/opt/mpirun"
    assert argv[argv.index("--host") + 1] == "n1:2,n2:1"
    assert argv[argv.index("-n") :] == ["-n", "3", "python", "a b.py"]
    assert argv[argv.index("plm_ssh_agent") + 1] == f"sh {tmp_path}/toy/agent"
    assert argv[argv.index("btl_tcp_if_include") + 1] == "eth0"
    assert argv[argv.index("pml") + 1] == "ob1"


def test_cluster_state_is_saved_loaded_and_removed(monkeypatch, tmp_path):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    cluster = example()
    cluster.folder.mkdir()
    state.save(cluster)
    assert state.load("toy") == cluster
    assert state.names() == ["toy"]
    state.forget("toy")
    assert state.names() == []
    with pytest.raises(StateError, match="no cluster 'toy' is up"):
        state.load("toy")


def test_cluster_is_not_up_if_its_switch_pid_was_reused(monkeypatch, tmp_path):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    cluster = example()
    later = Process(cluster.switch.pid, cluster.switch.born + 1)
    (tmp_path / "toy").mkdir()
    state.save(Cluster(cluster.name, cluster.network, later, cluster.hosts))
    assert state.find("toy") is None


@pytest.mark.parametrize("name", ["", "../x", "A", "-x", "a b", "x" * 32])
def test_invalid_cluster_name_is_rejected(name):
    with pytest.raises(StateError, match="name"):
        state.folder(name)


def test_a_process_is_alive_until_it_has_ended():
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    process = Process.of(child.pid)
    assert process.alive()
    process.kill()  # returns although the child has not been reaped
    assert not process.alive()
    child.communicate()
    assert not process.alive()
    with pytest.raises(ProcessLookupError):
        Process.of(child.pid)


def test_missing_tools_are_named_with_their_package(monkeypatch):
    monkeypatch.setattr(namespaces.shutil, "which", lambda tool: None if tool in ("ip", "tc") else f"/bin/{tool}")
    with pytest.raises(NamespaceError, match=r"ip, tc not found.*apt-get install iproute2$"):
        namespaces.check_tools()


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["up", "--hosts", "2", "--rate", "200"], "such as 200mbit"),
        (["up", "--hosts", "2", "--rate", "1mbit", "--slow", "n1"], "expected HOST=RATE"),
        (["up", "--hosts", "2", "--rate", "1mbit", "--racks", "2"], "--rack-rate"),
        (["up", "--hosts", "2", "--rate", "1mbit", "--slow", "n3=1mbit"], "unknown host 'n3'"),
        ([*UP, "--latency", "40"], "with its unit"),
        ([*UP, "--latency", "0us"], "above 0"),
        ([*UP, "--slowdown", "50"], "add --latency"),
        ([*UP, "--latency", "40us"], "must be from 0.1 to 100 ms, got 0.04 ms"),
        ([*UP, "--latency", "40ms", "--slowdown", "50"], "must be from 0.1 to 100 ms"),
        ([*UP, "--latency", "2ms", "--slowdown", "nan"], "--slowdown"),
        ([*UP, "--latency", "2ms", "--racks", "2", "--rack-rate", "1gbit"], "remove it or --racks"),
        ([*UP, "--latency", "2ms", "--front-rate", "1gbit"], "remove it or --front-rate"),
    ],
)
def test_invalid_arguments_are_rejected_before_any_setup(arguments, complaint):
    result = CliRunner().invoke(command, arguments)
    assert result.exit_code == 2
    assert complaint in result.output


def test_docs_mention_every_subcommand():
    text = (ROOT / "docs" / "clusters.md").read_text()
    assert all(f"hpcdist cluster {name}" in text for name, each in command.commands.items() if not each.hidden)
