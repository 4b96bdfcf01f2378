"""A rank finds its socket, NUMA node and L3 cache in sysfs, or takes them from hpcdist_TOPOLOGY."""

import pytest

from hpcdist.util.host.placement import (
    OVERRIDE,
    RACK,
    UNKNOWN,
    Placement,
    domains_of,
    physical_cores,
    placement,
    rack_in,
    racks_of,
)


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text + "\n")


@pytest.fixture
def sysfs(tmp_path):
    """Describe 2 sockets of 2 NUMA nodes of 2 caches of 2 cores. CPUs 16 to 31 are their second threads."""

    def cpus(core, width):
        first = core - core % width
        return f"{first}-{first + width - 1},{first + 16}-{first + width + 15}"

    for cpu in range(32):
        folder, core = tmp_path / f"devices/system/cpu/cpu{cpu}", cpu % 16
        write(folder / "topology/core_siblings_list", cpus(core, 8))
        write(folder / f"node{core // 4}/cpulist", cpus(core, 4))
        for index, (level, listed) in enumerate([("2", f"{core},{core + 16}"), ("3", cpus(core, 2))]):
            write(folder / f"cache/index{index}/level", level)
            write(folder / f"cache/index{index}/shared_cpu_list", listed)
    return tmp_path


@pytest.mark.parametrize(
    ("cpus", "domains"),
    [
        ({15}, (8, 12, 14)),
        ({31}, (8, 12, 14)),
        ({2, 3, 18, 19}, (0, 0, 2)),
        ({5, 6}, (0, 4, UNKNOWN)),
        ({*range(8, 16)}, (8, UNKNOWN, UNKNOWN)),
        ({7, 8}, (UNKNOWN,) * 3),
        ({99}, (UNKNOWN,) * 3),  # sysfs is hidden or incomplete
    ],
)
def test_domains_are_those_that_contain_all_allowed_cpus(sysfs, cpus, domains):
    assert domains_of(cpus, sysfs) == domains


def test_hardware_threads_are_not_cores(tmp_path):
    for cpu in range(4):
        write(tmp_path / f"devices/system/cpu/cpu{cpu}/topology/thread_siblings_list", f"{cpu % 2},{cpu % 2 + 2}")
    assert [physical_cores(cpus, tmp_path) for cpus in ({0, 2}, {2, 3}, {8, 9})] == [{0}, {0, 1}, {8, 9}]


def test_override_counts_ranks(monkeypatch):
    monkeypatch.setenv(OVERRIDE, "cache=2, socket=4,node=8,nics=3")
    assert placement(14) == Placement((1, UNKNOWN, 3), 3, 1)


@pytest.mark.parametrize("text", ["8,64", "cache=0", "cache=-1", "l3=8", "cache=8,", "cache=1.5"])
def test_invalid_override_is_refused(monkeypatch, text):
    monkeypatch.setenv(OVERRIDE, text)
    with pytest.raises(ValueError, match=f"{OVERRIDE} must give the ranks per cache"):
        placement(0)


@pytest.mark.parametrize(
    ("address", "pattern", "rack"),
    [
        ("spine.leaf2.n7", "switch.switch.node", "spine.leaf2"),
        ("s[0-1].leaf2.n7.example.org", "switch.switch.node", "s[0-1].leaf2"),
        ("block3.n7", "block.node", "block3"),
        ("n7.example.org", "node", ""),
        ("spine.leaf2.n7", "", "spine.leaf2"),
        ("", "", ""),
    ],
)
def test_the_rack_is_slurms_address_without_the_node(address, pattern, rack):
    environment = {"SLURM_TOPOLOGY_ADDR": address, "SLURM_TOPOLOGY_ADDR_PATTERN": pattern}
    assert rack_in(environment) == rack
    assert rack_in(environment | {RACK: "mine"}) == "mine"


def test_racks_are_a_level_only_if_all_are_known_and_group_the_nodes():
    assert racks_of((0, 1, 0, 2), "baxa") == (0, 1, 0, 1)
    assert [racks_of((0, 1, 2), names) for names in ("aaa", "abc", ("a", "a", ""))] == [None] * 3


def test_racks_of_consecutive_ranks_leave_the_other_levels_alone(monkeypatch):
    usual = placement(1)
    monkeypatch.setenv(OVERRIDE, "rack=4")
    assert placement(1, rank=9) == usual._replace(rack="2")
