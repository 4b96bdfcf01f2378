"""The flow-level simulator: fair rates, closed forms, bottlenecks, training steps and `hpcdist simulate`."""

import json
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist import algorithms
from hpcdist.algorithms.in_network import in_network
from hpcdist.cli.main import main
from hpcdist.errors import ScheduleError
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.cost import Model, predict
from hpcdist.schedule.ir import Step
from hpcdist.schedule.lower import lower
from hpcdist.schedule.verify import verify
from hpcdist.simulate import chakra, collective
from hpcdist.simulate.network import ECMP, Network
from hpcdist.simulate.topology import Switches, Topology, fitted, from_cost_model, named, uniform_topology
from hpcdist.simulate.virtual_time import simulate
from hpcdist.simulate.workload import Workload
from hpcdist.tools.cluster import plan
from hpcdist.tools.planner.language_model import MODELS, LanguageModel
from hpcdist.tools.planner.training_step import ParallelDegrees, TrainingStep

COSTS = Model(alpha=1e-5, beta=1e-9, gamma=3e-10, gap=1e-5)
PLAIN = {"nic": 1e9, "latency": 0.0}


def sent(network, src, dst, nbytes):
    """Return a workload of messages that all start at once, and their tasks."""
    work = Workload(network)
    return work, work.send("messages", src, dst, nbytes)


# --- fair rates ---


def fair(network, src, dst):
    """Compute max-min fair rates by definition: all rates rise together until a resource is full."""
    uses, _ = network.route(src, dst)
    room, rates, rising = network.rates.copy(), np.zeros(len(uses)), np.ones(len(uses), bool)
    while rising.any():
        load = np.bincount(uses[rising][uses[rising] >= 0], minlength=len(room))
        more = (room[load > 0] / load[load > 0]).min()
        rates[rising] += more
        room -= more * load
        full = np.flatnonzero((load > 0) & (room <= 1e-9 * network.rates))
        rising &= ~np.isin(uses, full).any(axis=1)
    return rates


@pytest.mark.parametrize("seed", range(12))
def test_rates_are_fair(seed):
    random = np.random.default_rng(seed)
    hosts = int(random.integers(2, 9)) * 2
    switches = [Switches(2, oversubscription=float(random.uniform(0.5, 4)))] if seed % 2 else []
    network = Network(uniform_topology(hosts, switches, **PLAIN))
    for number in range(hosts):
        network.slow(network.nics[:1], number, float(random.uniform(0.1, 1)))
    src, dst = random.integers(hosts, size=(2, 30))
    src, dst = src[src != dst], dst[src != dst]
    rates = fair(network, src, dst)
    _, first = min((1 / rate, number) for number, rate in enumerate(rates))
    work, messages = sent(network, src, dst, rates)  # one second's worth of bytes each
    assert work.simulate().played.end[messages] == pytest.approx(np.ones(len(src)))
    nbytes = np.full(len(src), 1e9)
    work, messages = sent(network, src, dst, nbytes)  # the first message to end keeps its initial rate
    assert work.simulate().played.end[messages].min() == pytest.approx(1e9 / rates[first])


@pytest.mark.parametrize("count", [1, 2, 7, 30])
def test_messages_into_one_link_share_its_bandwidth(count):
    work, _ = sent(Network(uniform_topology(count + 1, **PLAIN)), np.arange(1, count + 1), 0, 1e9)
    assert work.simulate().seconds == pytest.approx(count)


def test_a_link_that_was_idle_lets_a_burst_through():
    network = Network(uniform_topology(2, **PLAIN))
    network.burst[:], network.saved[:] = 1e10, 1e9
    work = Workload(network)
    (early,) = work.send("messages", 0, 1, 1e9)
    pause = work.compute("pause", 0, 2.0, after=[early])
    (late,) = work.send("messages", 0, 1, 2e9, after=[pause])
    ends = work.simulate().played.end
    assert ends[early] == pytest.approx(0.1)
    assert ends[late] - ends[pause[0]] == pytest.approx(1 / 9 + (2e9 - 1e10 / 9) / 1e9)


# --- schedules and programs ---


@pytest.mark.parametrize("size", [2, 8, 32])
@pytest.mark.parametrize("name", ["ring", "halving_doubling", "recursive_doubling", "direct"])
def test_simulated_schedules_match_the_cost_model(name, size):
    schedule = algorithms.allreduce(name, size)
    result = collective.simulate(schedule, 1 << 20, Network(from_cost_model(COSTS, size)))
    assert result.seconds == pytest.approx(predict(schedule, 1 << 20, COSTS), rel=1e-6)


@pytest.mark.parametrize("size", [3, 8, 13])
def test_unsegmented_programs_match_their_schedule(size):
    schedule = algorithms.ring(size)
    network = Network(from_cost_model(COSTS, size))
    programs = [lower(schedule, rank, ChunkMap.near_equal(schedule, size * 1000), size * 1000) for rank in range(size)]
    assert simulate(programs, network).seconds == pytest.approx(
        collective.simulate(schedule, size * 4000, network).seconds, rel=1e-6
    )


def test_long_runs_of_identical_steps_are_extrapolated(monkeypatch):
    schedule, network = algorithms.ring(96), Network(named("h100", 96))
    whole = collective.simulate(schedule, 1 << 26, network)
    monkeypatch.setattr(collective, "MAX_TASKS", 20_000)
    part = collective.simulate(schedule, 1 << 26, network)
    assert part.outcome.workload.count < whole.outcome.workload.count / 2
    assert part.seconds == pytest.approx(whole.seconds, rel=0.002)
    with pytest.raises(ValueError, match=r"direct on 300 ranks has 1\.8e\+05 messages: too many"):
        collective.simulate(algorithms.direct(300), 1 << 20, Network(from_cost_model(COSTS, 300)))


@pytest.mark.sampled
@pytest.mark.parametrize("name", algorithms.ALLREDUCE[:-1])
def test_every_algorithm_completes_on_any_number_of_ranks(name):
    for size in (1, 2, 3, 5, 7, 16, 33, 64, 96):
        topology = uniform_topology(size, [Switches(8, oversubscription=2)] if size > 8 else [], switch=1e-6)
        schedule = algorithms.allreduce(name, size)
        if size > 1:
            result = collective.simulate(schedule, 1 << 20, Network(topology))
            assert result.seconds >= 0.5 * predict(schedule, 1 << 20, Model(0, 8e-11, 0))


# --- bottlenecks ---


def ring_on(topology, change=lambda network: None, **more):
    network = Network(topology, **more)
    change(network)
    return collective.simulate(algorithms.ring(topology.size), 1 << 26, network)


def test_the_bottleneck_is_named():
    topology = uniform_topology(16, [Switches(4, oversubscription=1)], reducing=1e-12, switch=1e-6)
    plain = ring_on(topology)
    straggler = ring_on(topology, lambda network: network.slow([network.processors], 5, 0.001))
    link = ring_on(topology, lambda network: network.slow(network.nics, 9, 0.1))
    congested = ring_on(topology, lambda network: network.share_links(0.9))
    assert straggler.outcome.parts()[0].most == "processor of rank 5"
    assert link.outcome.parts()[0].most.endswith("of n9")
    assert "of leaf switch" in congested.outcome.parts()[0].most
    assert min(each.seconds for each in (straggler, link, congested)) > 1.5 * plain.seconds
    slower = ring_on(uniform_topology(16, [Switches(4, oversubscription=8)], reducing=1e-12, switch=1e-6))
    assert slower.seconds > 1.5 * plain.seconds


def test_a_link_that_failed_is_named():
    with pytest.raises(ScheduleError, match=r"never ends: NIC (in|out) of n3 has a rate of zero"):
        ring_on(uniform_topology(4), lambda network: network.slow(network.nics, 3, 0.0))


def test_ecmp_routes_collide_and_spread_routes_do_not():
    topology = uniform_topology(32, [Switches(16, links=16)], **PLAIN)
    ends = {}
    for routing in ("spread", ECMP):
        work, _ = sent(Network(topology, routing), np.arange(16), np.arange(16, 32), 1e9)
        ends[routing] = work.simulate().seconds
    assert ends["spread"] == pytest.approx(1)
    assert ends[ECMP] >= 2


def test_the_seed_determines_the_jitter():
    seconds = [ring_on(uniform_topology(8), jitter=0.3, seed=seed).seconds for seed in (1, 1, 2)]
    assert seconds[0] == seconds[1] != seconds[2]
    assert seconds[0] > ring_on(uniform_topology(8)).seconds


# --- training steps ---

SMALL = LanguageModel(
    layers=8, hidden=2048, attention=2e7, scores=4096, mlp=6e7, vocabulary=30000, sequence=1024,
    experts=32, expert=1e7, active=4, shared=1, dense=1, hosts=2,
)  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize("schedule", ["1f1b", "zbv", "dualpipe"])
def test_one_replica_predicts_the_time_of_all(schedule):
    step = TrainingStep(SMALL, ParallelDegrees(4, 4, 16), schedule, 8)
    topology = named("h100", step.split.size)
    one = step.simulate(Network(topology.of(64)))
    assert one.seconds == pytest.approx(step.simulate(Network(topology), whole=True).seconds, rel=0.005)


@pytest.mark.parametrize(("stages", "micro_batches"), [(1, 3), (2, 4), (4, 16), (8, 8)])
def test_a_pipeline_without_messages_has_the_textbook_bubble(stages, micro_batches):
    plain = LanguageModel(layers=8, hidden=1024, attention=1e7, scores=0, mlp=3e7, vocabulary=0, sequence=1024)
    topology = Topology(("n0",) * stages, nic=1e30, latency=0.0, flops=1e12)
    result = TrainingStep(plain, ParallelDegrees(1, stages, 1), "1f1b", micro_batches).simulate(Network(topology))
    whole = 6 * plain.own(0) * plain.layers * plain.sequence / topology.flops
    assert result.seconds == pytest.approx(whole * (micro_batches + stages - 1) / stages, rel=1e-9)


def test_unequal_experts_and_slow_ranks_take_longer():
    topology = named("h100", 64)
    equal, unequal = (TrainingStep(SMALL, ParallelDegrees(1, 4, 16), "1f1b", 8, skew) for skew in (0.0, 1.0))
    network = Network(topology)
    seconds = equal.simulate(network).seconds
    assert unequal.simulate(network).seconds > 1.1 * seconds
    network.slow([network.processors], 20, 0.5)
    slower = equal.simulate(network)
    assert slower.seconds > 1.1 * seconds
    assert any(part.most == "processor of rank 20" for part in slower.parts())


def test_stages_have_about_equal_work():
    for name, model in MODELS.items():
        for count in (1, 3, 16, model.layers):
            stages = model.stages(count)
            assert [layer for stage in stages for layer in stage] == [*range(model.layers)], name
            assert all(one.stop == other.start for one, other in pairwise(stages))
            assert min(map(len, stages)) >= 1
    assert MODELS["deepseek-v3"].parameters == pytest.approx(671e9, rel=0.01)
    assert MODELS["llama-70b"].parameters == pytest.approx(70.6e9, rel=0.01)


# --- hpcdist simulate ---


def invoke(arguments):
    return CliRunner().invoke(main, ["simulate", *arguments.split()])


def test_json_and_text_output():
    ring = invoke("--collective allreduce --algorithm ring -n 16 --alpha 1e-5 --beta 1e-9 --gamma 0 --json -")
    wanted = 30 * 1e-5 + 2 * 15 / 16 * (64 << 20) * 1e-9
    assert json.loads(ring.output)["time_s"] == pytest.approx(wanted, rel=0.001)
    words = invoke("--collective allreduce --algorithm ring -n 16 --topology h100").output
    assert "allreduce of 64 MiB on 16 ranks: " in words
    assert "ring: NIC" in words
    step = invoke("--model llama-70b --dp 4 --pp 4 --topology h100 --micro-batches 4").output
    assert "tokens/s" in step
    assert "forward: processor" in step


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ("", "either --collective, or --model"),
        ("--collective allreduce", "number of ranks"),
        ("--collective allreduce -n 4 --topology h9", "no topology h9; choose from h100"),
        ("--collective allreduce -n 4 --topology h100 --alpha 1", "without a --topology"),
        ("--collective allreduce -n 4 --straggler 7=0.5", "there is no rank 7"),
        ("--collective allreduce -n 4 --straggler 7:1", "expected RANK=SHARE"),
        ("--collective allreduce -n 4 --topology virtual --beta 1", "--beta does not apply"),
        ("--collective allreduce -n 4 --topology virtual --cluster c", "either --topology or --cluster"),
        ("--collective allreduce -n 4 --topology virtual --groups 2", "need flow-level simulation"),
        ("--collective allreduce -n 4 --topology virtual --nbytes 64GiB", "use fewer ranks, bytes or calls"),
        ("--collective allreduce -n 4 --calls 2", "needs packet-level simulation"),
        ("--model gpt-9 --topology h100", "unknown model gpt-9; choose from deepseek-v3"),
        ("--model llama-70b", "needs a --topology"),
        ("--model llama-70b --topology h100 --schedule 9f9b", "no pipeline schedule '9f9b'"),
        ("--model deepseek-v3 --topology h100 --ep 7", "experts (256) must be divisible by --ep, got 7"),
        ("--model llama-70b --topology h100 --pp 100", "cannot split 80 layers into 100 pipeline stages"),
    ],
)
def test_invalid_options_are_refused_with_the_cause(arguments, why):
    result = invoke(arguments)
    assert result.exit_code == 2
    assert why in " ".join(result.output.split())


@pytest.mark.parametrize(("kind", "phases"), [("allreduce", 2), ("reduce_scatter", 1), ("allgather", 1)])
def test_a_ring_of_virtual_hosts_is_limited_by_the_slowest_link(monkeypatch, kind, phases):
    cluster = SimpleNamespace(network=plan.network(6, 10**9, slow={"n3": 10**8, "n6": 10**6}, lossless=True))
    monkeypatch.setattr("hpcdist.tools.cluster.state.load", {"mine": cluster}.get)
    for where, rate in (("--topology virtual", 25e6), ("--cluster mine", 12.5e6)):
        asked = f"--collective {kind} --algorithm ring -n 5 --nbytes 5MiB --calls 8 {where} --json -"
        found = json.loads(invoke(asked).output)
        assert found["time_s"] == pytest.approx(phases * (4 << 20) / rate, rel=0.02)
        assert 0.98 < found["busiest"]["NIC out"] <= 1
    assert found["parts"][0]["most"].endswith("of n3")


def test_chakra_and_chrome_traces_are_written(tmp_path):
    proto = pytest.importorskip("google.protobuf.proto")
    common = "--collective allreduce --algorithm ring -n 3 --nbytes 12KiB"
    assert invoke(f"{common} --chakra {tmp_path}/et --timeline {tmp_path}/trace.json").exit_code == 0
    assert len(json.loads((tmp_path / "trace.json").read_text())["traceEvents"]) > 12
    kinds = chakra.messages()
    with (tmp_path / "et" / "ring.1.et").open("rb") as file:
        assert proto.parse_length_prefixed(kinds["GlobalMetadata"], file).version
        nodes = [*iter(lambda: proto.parse_length_prefixed(kinds["Node"], file), None)]
    assert [node.id for node in nodes] == [*range(len(nodes))]
    sizes = [value.int64_val for node in nodes for value in node.attr if value.name == "comm_size"]
    assert sizes == [4096] * 8
    fields = {value.name: value.WhichOneof("value") for node in nodes for value in node.attr}
    assert [fields[name] for name in ("comm_src", "comm_dst", "comm_tag")] == ["int32_val"] * 3
    assert fields["tensor_size"] == "uint64_val"
    assert all(dep < node.id for node in nodes for dep in node.data_deps)


def test_in_network_schedules_verify():
    for ranks, leaves in ((1, None), (5, None), (13, [rank // 4 for rank in range(13)])):
        schedule = in_network(ranks, leaves, pieces=3)
        verify(schedule)
    lost = replace(schedule, steps=[*schedule.steps[:-1], Step.of(schedule.steps[-1].rows().select(slice(1, None)))])
    with pytest.raises(ScheduleError, match="rank 0 ends with incorrect data in chunk 2"):
        verify(lost)


def test_groups_without_a_tree_fall_back():
    def seconds(trees):
        asked = (
            f"--collective allreduce --algorithm in_network -n 64 --groups 8 --trees {trees} --topology h100 --json -"
        )
        return json.loads(invoke(asked).output)["time_s"]

    assert seconds(8) < 0.7 * seconds(7)
    assert seconds(7) == pytest.approx(seconds(0), rel=0.01)


@pytest.mark.parametrize("lull", [1.0, 1234.567, 1e5 / 3])
def test_a_burst_ends_however_late_it_comes(lull):
    """The rest of the burst may be shorter than the resolution of the clock."""
    work = Workload(Network(uniform_topology(2, nic=25e6, latency=0.0, burst=250e3)))
    work.send("messages", 0, 1, 1e6, after=[work.compute("pause", 0, lull)])
    assert work.simulate().seconds - lull == pytest.approx(0.03, rel=1e-3)


def test_hosts_that_share_cores_match_their_fitted_model():
    model = Model(alpha=4e-4, beta=1e-15, gamma=0.0, gap=2e-4, burst_beta=8e-9)
    found = collective.simulate(
        algorithms.allreduce("ring", 16), 16 * 4096, Network(fitted(uniform_topology(16, nic=1e15), model))
    )
    assert found.seconds == pytest.approx(30 * (model.alpha + 4096 * model.burst_beta), rel=1e-3)


@pytest.mark.parametrize(("kind", "ranks"), [("allgather", 4), ("reduce_scatter", 6)])
def test_only_the_algorithms_that_apply_are_compared(kind, ranks):
    done = CliRunner().invoke(main, ["simulate", "--collective", kind, "-n", str(ranks)])
    assert done.exit_code == 0, done.output
    assert ("halving_doubling" in done.output) == (ranks == 4)
