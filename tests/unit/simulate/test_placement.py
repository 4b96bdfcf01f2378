"""Where ranks go: the best order where all can be tried, and files that say where hosts are."""

import numpy as np
import pytest
from click.testing import CliRunner
from matrix import WHOLE

from hpcdist.cli.placement import place as command
from hpcdist.parallel.traffic import traffic
from hpcdist.simulate import topology
from hpcdist.simulate.placement import cost, optimum, place
from hpcdist.simulate.topology import Tier, Topology

RACKS = 'racks = [["n1", "n2", "n3", "n4"], ["n5", "n6", "n7", "n8"]]\noversubscription = 5\n'
SLURM = """\
SwitchName=s0 Level=0 LinkSpeed=1 Nodes=tux[0-1,03],login
SwitchName=s1 Level=0 LinkSpeed=1 Nodes=tux[4-6]
SwitchName=top Level=1 LinkSpeed=1 Nodes=tux[0-1,03,4-6],login Switches=s[0-1]
"""


def test_within_five_percent_of_the_best_order():
    """Of random traffic on random racks, with places left over."""
    random, found = np.random.default_rng(0), []
    for _ in range(1000 if WHOLE else 100):
        count = int(random.integers(2, 7))
        sent = random.random((count, count)) ** 4 * random.integers(0, 2, (count, count))
        racks = np.sort(random.integers(0, 3, count + random.integers(0, 2)))
        distances = np.where(np.equal.outer(racks, racks), 1.0, random.integers(2, 9))
        np.fill_diagonal(distances, 0)
        places = place(sent, distances)
        assert len(set(places.tolist())) == count
        best = cost(sent, distances, optimum(sent, distances))
        found.append(cost(sent, distances, places) / best if best else 1.0)
    assert max(found) <= 1.05
    assert np.mean(found) < 1.001


def test_the_largest_bytes_stay_in_a_rack():
    distances = topology.read(RACKS).distances()
    for heavy in ("gradients", "activations", "tokens"):
        sizes = {"gradients": 1.0, "activations": 1.0, "tokens": 1.0, heavy: 1000.0}
        found = traffic(8, 2, 2, **sizes)
        places = place(sum(found.values()), distances)
        racks = places // 4
        assert not (found[heavy] * np.not_equal.outer(racks, racks)).any()


def test_traffic_is_what_ranks_send():
    found = traffic(12, 3, 2, gradients=120, activations=7, tokens=8)
    assert set(found["gradients"].sum(axis=1)) == {2 * 3 / 4 * 120}  # four ranks have each stage
    assert found["activations"].sum(axis=1).tolist() == [7, 7, 14, 14, 7, 7] * 2
    assert found["tokens"][4, 5] == 16
    with pytest.raises(ValueError, match="requires 6 ranks, but the world size is 7"):
        traffic(7, 3, 2, 1, 1, 1)


def test_hosts_of_slurm_and_of_files():
    where = topology.read(SLURM)
    assert where.hosts == ("tux0", "tux1", "tux03", "login", "tux4", "tux5", "tux6")
    assert where.tiers[0].groups == (0, 0, 0, 0, 1, 1, 1)
    tiers = Tier((0, 0, 1, 1, 2, 2), 2e9), Tier((0, 0, 0, 0, 1, 1), 1e9)
    distances = Topology(tuple("abcdef"), ranks=2, nic=3e9, tiers=tiers).distances()
    assert distances[0, ::2].tolist() == [0, 1, 3, 3, 12, 12]


@pytest.mark.parametrize(
    "text", ["", "racks = 3", 'racks = [["a", "a"]]', "racks = [[1]]", 'racks = [["a"]]\nnic = "fast"']
)
def test_what_is_no_topology_is_refused(text):
    with pytest.raises(ValueError, match="topology"):
        topology.read(text)


def test_the_command_writes_a_host_for_each_rank(tmp_path):
    (tmp_path / "racks.toml").write_text(RACKS)
    asked = ["--dp", "2", "--pp", "2", "--ep", "2", "--topology", str(tmp_path / "racks.toml")]
    done = CliRunner().invoke(command, [*asked, "--out", str(tmp_path / "hosts")])
    assert done.exit_code == 0, done.output
    assert "gradients" in done.output
    hosts = (tmp_path / "hosts").read_text().split()
    assert sorted(hosts) == [f"n{number}" for number in range(1, 9)]
    racks = [int(host[1:]) > 4 for host in hosts]
    assert [racks[rank] for rank in (0, 1, 4, 5)] == [racks[0]] * 4  # the first stage of both copies
    CliRunner().invoke(command, [*asked, "--out", str(tmp_path / "ranks"), "--format", "rankfile"])
    assert (tmp_path / "ranks").read_text().splitlines()[3] == f"rank 3={hosts[3]} slot=0"
    few = CliRunner().invoke(command, ["--dp", "9", "--topology", str(tmp_path / "racks.toml")])
    assert "9 ranks do not fit into 8 slots" in few.output
