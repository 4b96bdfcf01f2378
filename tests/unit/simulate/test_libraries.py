"""The mechanisms of real clusters, and the models of NCCL and MPI that are built on them."""

import json
from dataclasses import replace

import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist import algorithms
from hpcdist.simulate import collective, step_costs, topology_file
from hpcdist.simulate.mpi_library import MpiLibrary
from hpcdist.simulate.nccl import COLLECTIVES, Forced, Nccl
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import PRESETS, named, uniform_topology
from hpcdist.tools.bench import accuracy
from hpcdist.tools.planner.commands.simulate import simulate

GIB = 1 << 30


def result(arguments):
    done = CliRunner().invoke(simulate, [*arguments.split(), "--json", "-"])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def ring(topology, nbytes=1e9):
    return collective.simulate(algorithms.ring(topology.size), nbytes, Network(topology)).seconds


def test_a_fused_reduction_costs_time_only_if_it_is_slower_than_the_link():
    plain = uniform_topology(4, nic=1e9, latency=0.0, reducing=5e-10)
    assert ring(plain) == pytest.approx(1.5 + 0.375)
    assert ring(replace(plain, fused=True)) == pytest.approx(1.5)
    assert ring(replace(plain, fused=True, reducing=2e-9)) == pytest.approx(1.5 + 0.75)


def test_a_call_has_its_fixed_cost_once():
    assert ring(uniform_topology(4, nic=1e9, latency=0.0, call=0.25)) == pytest.approx(1.75)


def test_the_ranks_of_a_host_share_its_memory_bandwidth():
    # Each byte is copied twice (4 bytes of traffic) in both phases, and reduced (3 bytes) in one.
    topology = uniform_topology(1, ranks=8, memory=1e9)
    assert ring(topology) == pytest.approx(7 * 11)
    (predicted,) = MpiLibrary(Network(topology), 8, ["ring"]).predictions("allreduce", 1e9)
    assert (predicted.seconds, predicted.most) == (pytest.approx(7 * 11 + 8 * 2), "memory of n0")


def test_several_nics_and_overlapping_phases_save_time():
    asked = "--collective allreduce -n 32 --nbytes 4GiB --topology h100"
    names = ("ring", "multi_ring", "hierarchical", "pipelined")
    times = {each["name"]: each["time_s"] for each in result(asked + "".join(f" --algorithm {name}" for name in names))}
    assert times["multi_ring"] == pytest.approx(2 * 31 / 32 * 4 * GIB / 400e9, rel=0.03)
    assert times["ring"] > 7.5 * times["multi_ring"]
    assert times["pipelined"] < 0.7 * times["hierarchical"]
    gathered = result("--collective allgather -n 32 --nbytes 4GiB --topology h100 --algorithm multi_ring")
    assert gathered["time_s"] == pytest.approx(times["multi_ring"] / 2, rel=0.01)


def test_reduction_in_the_switch_of_one_host_uses_no_nic():
    found = result("--collective allreduce -n 8 --nbytes 1GiB --topology h100 --algorithm in_network")
    assert found["busiest"]["NIC out"] == 0
    assert found["time_s"] == pytest.approx(GIB / 305e9, rel=0.1)


@pytest.mark.parametrize("name", ["ring", "halving_doubling", "hierarchical"])
def test_routed_steps_agree_with_the_flow_simulator(name):
    topology = uniform_topology(4, ranks=4, nics=2, nic=1e9, inside=5e9, latency=0.0, reducing=1e-10)
    flows = collective.simulate(algorithms.allreduce(name, 16, [r // 4 for r in range(16)]), 1e9, Network(topology))
    (routed,) = MpiLibrary(Network(topology), 16, [name]).predictions("allreduce", 1e9)
    assert routed.seconds == pytest.approx(flows.seconds, rel=0.1)


def test_a_sampled_all_to_all_matches_the_whole(monkeypatch):
    def seconds():
        return Nccl(Network(named("h100", 200)), 200).predictions("alltoall", GIB)[0].seconds

    whole = seconds()
    monkeypatch.setattr(step_costs, "SAMPLED_ROUNDS", 16)
    assert seconds() == pytest.approx(whole, rel=0.01)


@pytest.mark.parametrize(
    ("ranks", "nbytes", "name"),
    [
        (8, "1KiB", "Ring, LL, 1 channel"),
        (8, "1GiB", "NVLS, Simple"),
        (512, "1KiB", "Tree, LL"),
        (512, "16GiB", "Ring"),
    ],
)
def test_nccl_takes_its_fastest_algorithm(ranks, nbytes, name):
    found = result(f"--collective allreduce -n {ranks} --nbytes {nbytes} --topology h100 --library nccl")
    assert found["name"].startswith(name)
    assert found["time_s"] == min(found["candidates"].values())
    assert found["time_s"] == pytest.approx(sum(part["seconds"] for part in found["parts"]))
    assert "%" in found["expected_error"]


def test_one_slow_nic_slows_nccl_down_and_is_named():
    asked = "--collective allgather -n 32 --nbytes 8GiB --topology h100 --library nccl"
    healthy, slow = result(asked), result(f"{asked} --slow-link 11=0.25")
    assert slow["time_s"] == pytest.approx(4 * healthy["time_s"], rel=0.1)
    assert slow["parts"][0]["most"].endswith("of n1, number 3")


@pytest.mark.parametrize("kind", COLLECTIVES)
@pytest.mark.parametrize(("preset", "ranks"), [("a100", 2), ("h800", 9), ("h200", 24), ("gb200", 73)])
def test_nccl_is_monotonic_and_never_beats_the_links(kind, preset, ranks):
    topology = named(preset, ranks)
    library = Nccl(Network(topology), ranks)
    times = [library.predictions(kind, nbytes)[0].seconds for nbytes in (0, 1 << 10, 1 << 22, 1 << 28, 1 << 34)]
    assert times[0] > 5e-6
    assert times == sorted(times)
    assert times[-1] > (1 << 34) * (ranks - 1) / ranks / (topology.inside + topology.nic)


def ring_busbw(ranks, host):
    topology = replace(named("h100", 32), **host)
    seconds = Nccl(Network(topology), ranks).predictions("allgather", 16 * GIB)[0].seconds
    return 16 * GIB * (ranks - 1) / ranks / seconds / 1e9


@pytest.mark.parametrize(
    ("ranks", "host", "busbw"),
    [
        (32, {"nics": 32, "nic": 12.5e9}, 385),  # four NICs per GPU
        (32, {"nics": 16, "nic": 50e9}, 385),  # limited by each GPU's PCIe link
        (32, {"nics": 4, "nic": 25e9}, 97),  # shared NICs on PCIe switches
        (16, {"ranks": 4, "nics": 2, "nic": 25e9}, 38),  # shared NICs behind the CPU
        (4, {"board": 4}, 365),
        (2, {"board": 4}, 365 / 3),
    ],
)
def test_a_ring_gets_the_rate_of_the_hosts_links(ranks, host, busbw):
    assert ring_busbw(ranks, host) == pytest.approx(busbw, rel=0.03)


def test_forced_settings_restrict_the_choice():
    forced = Nccl(Network(named("h100", 16)), 16, Forced(("ring",), "ll128", 32))
    assert [each.name for each in forced.predictions("allreduce", GIB)] == ["Ring, LL128, 32 channels"]


def test_published_curves_are_reproduced():
    gpus, cpus = ([each for each in accuracy.published().curves if each.library == name] for name in ("nccl", "mpi"))
    assert (len(gpus), len(cpus)) == (15, 4)
    errors = [(each.errors(), np.array(each.sizes) >= 64 << 20) for each in gpus]
    assert np.median([accuracy.median_error(each[large]) for each, large in errors]) <= 0.15
    assert np.median([accuracy.median_error(each) for each, _ in errors]) <= 0.30
    assert all(np.median(np.abs(np.log2(1 + each.errors()))) <= 1 for each in cpus)


@pytest.mark.parametrize("name", PRESETS)
def test_a_written_topology_reads_back(name):
    topology = named(name, 600 * PRESETS[name]["ranks"])
    assert topology_file.read(topology_file.to_toml(topology)) == topology


def test_a_file_that_was_fitted_to_the_former_nic_model_keeps_its_rate():
    def through_cpu(head):
        return topology_file.read(f"{head}\nhosts = 4\nranks = 8\nnics = 4").through_cpu

    fitted = "# Fitted by hpcdist analyze to allreduce"
    assert [*map(through_cpu, (fitted, f"{fitted}\nformat = 2", ""))] == [True, False, False]


def test_the_gpu_key_supplies_defaults():
    topology = topology_file.read('hosts = 2\nranks = 8\ngpu = "h100"\nsharp = 0')
    assert (topology.inside, topology.sharp, topology.flops) == (365e9, 0, named("h100", 1).flops)
    with pytest.raises(ValueError, match="gpu must be one of a100, h100"):
        topology_file.read('hosts = 2\ngpu = "v100"')
