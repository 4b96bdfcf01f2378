"""Rank placement: the search, traffic matrices, and `hpcdist place` inside and outside Slurm jobs."""

from itertools import combinations, permutations

import numpy as np
import pytest
from click.testing import CliRunner
from support.matrix import WHOLE

from hpcdist.simulate import placement, topology_file
from hpcdist.simulate.placement import cost, place
from hpcdist.simulate.topology import Tier, Topology
from hpcdist.tools.planner.commands.placement import place as command
from hpcdist.tools.planner.traffic import traffic
from hpcdist.util import hostlist

RACKS = 'racks = [["n1", "n2", "n3", "n4"], ["n5", "n6", "n7", "n8"]]\noversubscription = 5\n'
CLUSTER = "".join(f"SwitchName=s{leaf} Nodes=n[{32 * leaf:05}-{32 * leaf + 31:05}]\n" for leaf in range(1500))


@pytest.fixture(autouse=True)
def outside_a_job(monkeypatch):
    for variable in hostlist.JOB_VARIABLES:
        monkeypatch.delenv(variable, raising=False)


@pytest.fixture
def run(tmp_path):
    """Return a function that runs `hpcdist place` on a topology, and returns the result and the lines of --out."""

    def run(text, arguments, **env):
        out, file = tmp_path / "out", tmp_path / "topology"
        file.write_text(text or "")
        flags = [*arguments.split(), "--out", str(out), *(["--topology", str(file)] if text else [])]
        done = CliRunner().invoke(command, flags, env=env)
        return done, out.read_text().splitlines() if out.exists() else None

    return run


@pytest.fixture
def scontrol(tmp_path, monkeypatch):
    """Return a function that installs a shell script as the only `scontrol` on the path."""

    def install(script):
        (tmp_path / "scontrol").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "scontrol").chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path))

    return install


def optimum(traffic, distances):
    """Return the cheapest placement by exhaustive search, which is practical for up to about 8 slots."""
    orders = (np.array(order[: len(traffic)]) for order in permutations(range(len(distances))))
    return min(orders, key=lambda places: cost(traffic, distances, places))


def test_search_is_within_five_percent_of_the_optimum():
    """Use random traffic on random racks, sometimes with an unused slot."""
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


def test_heaviest_traffic_stays_within_racks():
    distances = topology_file.read(RACKS).distances()
    for heavy in ("gradients", "activations", "tokens"):
        sizes = {"gradients": 1.0, "activations": 1.0, "tokens": 1.0, heavy: 1000.0}
        found = traffic(8, 2, 2, **sizes)
        places = place(sum(found.values()), distances)
        racks = places // 4
        assert not (found[heavy] * np.not_equal.outer(racks, racks)).any()


def test_traffic_matrices_match_the_mesh():
    found = traffic(12, 3, 2, gradients=120, activations=7, tokens=8)
    assert set(found["gradients"].sum(axis=1)) == {2 * 3 / 4 * 120}  # four ranks have each stage
    assert found["activations"].sum(axis=1).tolist() == [7, 7, 14, 14, 7, 7] * 2
    assert found["tokens"][4, 5] == 16
    with pytest.raises(ValueError, match="requires 6 ranks, but the world size is 7"):
        traffic(7, 3, 2, 1, 1, 1)


def test_distances_grow_with_oversubscription():
    tiers = Tier((0, 0, 1, 1, 2, 2), 2e9), Tier((0, 0, 0, 0, 1, 1), 1e9)
    distances = Topology(tuple("abcdef"), ranks=2, nic=3e9, tiers=tiers).distances()
    assert distances[0, ::2].tolist() == [0, 1, 3, 3, 12, 12]


def test_rank_by_rank_search_ends_where_no_swap_helps(monkeypatch):
    monkeypatch.setattr(placement, "MANY", 0)
    sent, distances = sum(traffic(8, 4, 1, 1000, 3, 1).values()), topology_file.read(RACKS).distances()
    places = place(sent, distances)
    assert cost(sent, distances, places) < cost(sent, distances, np.arange(8))
    for one, other in combinations(range(8), 2):
        swapped = places.copy()
        swapped[[one, other]] = places[[other, one]]
        assert cost(sent, distances, swapped) >= cost(sent, distances, places)


def test_the_command_writes_a_host_for_each_rank(tmp_path):
    (tmp_path / "racks.toml").write_text(RACKS)
    asked = ["--dp", "2", "--pp", "2", "--ep", "2", "--topology", str(tmp_path / "racks.toml")]
    done = CliRunner().invoke(command, [*asked, "--out", str(tmp_path / "hosts")])
    assert done.exit_code == 0, done.output
    assert "gradients" in done.output
    hosts = (tmp_path / "hosts").read_text().split()
    assert sorted(hosts) == [f"n{number}" for number in range(1, 9)]
    racks = [int(host[1:]) > 4 for host in hosts]
    assert [racks[rank] for rank in (0, 1, 4, 5)] == [racks[0]] * 4  # the first stage of both replicas
    CliRunner().invoke(command, [*asked, "--out", str(tmp_path / "ranks"), "--format", "rankfile"])
    assert (tmp_path / "ranks").read_text().splitlines()[3] == f"rank 3={hosts[3]} slot=0"
    few = CliRunner().invoke(command, ["--dp", "9", "--topology", str(tmp_path / "racks.toml")])
    assert "9 ranks do not fit into 8 slots" in few.output


@pytest.mark.parametrize("variable", hostlist.JOB_VARIABLES)
def test_a_job_in_a_large_cluster_gets_only_its_hosts_and_keeps_gradients_in_racks(run, variable):
    _, hosts = run(CLUSTER, "--dp 2 --pp 2", **{variable: "n[00030-00031,47000],n47001"})
    assert sorted(hosts) == ["n00030", "n00031", "n47000", "n47001"]
    assert hosts[0][:3] == hosts[2][:3] != hosts[1][:3] == hosts[3][:3]


def test_a_large_cluster_outside_a_job_gives_one_rack(run):
    assert run(CLUSTER, "--dp 3")[1] == ["n00000", "n00001", "n00002"]


def test_ranks_go_to_the_block_that_has_space_for_all(run):
    blocks = "BlockName=a Nodes=n[01-18]\nBlockName=b Nodes=n[19-36]\n"
    _, hosts = run(blocks, "--dp 18", SLURM_JOB_NODELIST="n[10-36]")
    assert sorted(hosts) == [f"n{number}" for number in range(19, 37)]


def test_the_files_ranks_apply_unless_the_flag_is_given(run):
    text = 'ranks = 2\nracks = [["a"], ["b"]]'
    assert run(text, "--dp 3 --format rankfile")[1] == ["rank 0=a slot=0", "rank 1=a slot=1", "rank 2=b slot=0"]
    assert run(text, "--dp 2 --ranks-per-host 1")[1] == ["a", "b"]


@pytest.mark.parametrize(
    ("arguments", "job", "error"),
    [
        ("--dp 2", "n[7-10]", "lacks the job's host n9 and 1 more (from SLURM_JOB_NODELIST)"),
        ("--dp 3", "n[1-2]", "3 ranks do not fit into 2 slots on 2 hosts"),
        ("--dp 2", "n[1-", "SLURM_JOB_NODELIST: 'n[1-' is not a host name"),
        ("--dp 100000", "", "at most 8,192 ranks"),
        ("--ep 4096", "", "--ep must be at most 1,024"),
        ("--ranks-per-host 1000000000", "", "hosts x ranks must be at most"),
    ],
)
def test_a_refused_placement_writes_nothing(run, arguments, job, error):
    done, written = run(RACKS, arguments, SLURM_JOB_NODELIST=job)
    assert error in done.output
    assert written is None


def test_the_default_topology_comes_from_scontrol(run, scontrol):
    scontrol("echo 'SwitchName=s Level=0 LinkSpeed=1 Nodes=n[1-9]'")
    assert run(None, "--dp 2", SLURM_JOB_NODELIST="n[4,8]")[1] == ["n4", "n8"]
    scontrol("echo 'controller is down' >&2; exit 1")
    assert "(controller is down); give --topology" in run(None, "", SLURM_JOB_NODELIST="n4")[0].output


@pytest.mark.parametrize("script", ["true", "echo 'scontrol: error: No topology information available' >&2; exit 1"])
def test_without_a_topology_plugin_the_job_is_one_rack(run, scontrol, script):
    scontrol(script)
    assert "no topology plugin; give --topology" in run(None, "--dp 2")[0].output
    done, hosts = run(None, "--dp 2", SLURM_JOB_NODELIST="n[4,8]")
    assert "one rack" in done.output
    assert hosts == ["n4", "n8"]
