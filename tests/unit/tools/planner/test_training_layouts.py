"""Simulated training steps with tensor parallelism, FSDP, recomputation and FP8, and their memory."""

import json
from dataclasses import replace
from itertools import product

import msgspec
import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import named, uniform_topology
from hpcdist.tools.bench import accuracy
from hpcdist.tools.planner.commands.simulate import simulate
from hpcdist.tools.planner.language_model import MODELS, LanguageModel
from hpcdist.tools.planner.training_step import ParallelDegrees, TrainingStep
from hpcdist.tools.planner.training_step.config import RECOMPUTE
from hpcdist.tools.planner.training_step.estimate import StepEstimator
from hpcdist.tools.planner.training_step.memory import least_activations, least_state, peak_memory
from hpcdist.tools.planner.training_step.placement import slots

H, TOKENS = 1024, 2048
GPT = LanguageModel(layers=8, hidden=H, attention=4 * H * H, scores=0, mlp=8 * H * H, vocabulary=0, sequence=TOKENS)
MOE = msgspec.structs.replace(GPT, experts=64, expert=H * H, active=4)
FLOPS, NIC, NVLINK = 1e12, 1e9, 8e9
PASS = 2 * GPT.parameters * TOKENS / FLOPS  # seconds of a forward pass
BYTES = 2 * GPT.parameters


def seconds(dp=1, pp=1, tp=1, fsdp=1, nics=8, whole=False, flops=FLOPS, **settings):
    step = TrainingStep(GPT, ParallelDegrees(dp, pp, 1, tp, fsdp), **{"micro_batches": 1} | settings)
    topology = uniform_topology(16, ranks=8, nics=nics, nic=NIC, inside=NVLINK, latency=0.0, flops=flops)
    return step.simulate(Network(topology.of(step.split.size if whole else step.split.replica)), whole).seconds


def test_gradients_within_one_host_stay_on_nvlink():
    assert seconds(dp=8, overlap=False) == pytest.approx(3 * PASS + 2 * 7 / 8 * BYTES / NVLINK)


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("nics", [2, 8])
def test_gradients_between_hosts_use_every_nic(nics, whole):
    wanted = 3 * PASS + 2 * 31 / 32 * BYTES / (nics * NIC)
    assert seconds(dp=32, nics=nics, overlap=False, whole=whole) == pytest.approx(wanted)


def test_overlap_leaves_only_the_last_layer_exposed():
    assert seconds(dp=8) == pytest.approx(3 * PASS + 2 * 7 / 8 * BYTES / NVLINK / GPT.layers)


def test_tensor_parallelism_divides_the_work_and_adds_four_all_reduces_per_layer():
    all_reduce = 2 * 3 / 4 * (2 * TOKENS * H) / NVLINK
    assert seconds(tp=4) == pytest.approx(3 * PASS / 4 + 4 * GPT.layers * all_reduce)


def test_overlapped_tensor_parallelism_exposes_a_quarter_of_its_collectives_or_what_exceeds_the_computation():
    collectives = 4 * GPT.layers * 2 * 3 / 4 * (2 * TOKENS * H) / NVLINK
    assert seconds(tp=4, tensor_overlap=True) == pytest.approx(3 * PASS / 4 + collectives / 4)
    assert seconds(tp=4, tensor_overlap=True, flops=1e20) == pytest.approx(collectives)
    assert seconds(tp=4, fp8=True, flops=1e20) == pytest.approx(3 / 4 * collectives)


@pytest.mark.parametrize("schedule", ["1f1b", "interleaved:2", "interleaved:5", "zbv", "dualpipe", "dualpipev"])
@pytest.mark.parametrize("ranks", [2, 8, 12])
@pytest.mark.parametrize("name", MODELS)
def test_pipeline_ranks_hold_equally_many_layers(name, ranks, schedule):
    step = TrainingStep(MODELS[name], ParallelDegrees(1, ranks, 1), schedule, 2 * ranks)
    held, stages = [len(step.layers_of(rank)) for rank in range(ranks)], [*map(len, step.layers)]
    assert sum(stages) == step.model.layers
    assert max(stages) - min(stages) <= 1
    assert max(held) - min(held) <= (2 if schedule == "dualpipe" else 1)  # it holds every stage twice
    assert held[step.order.rank_of[step.order.depth - 1]] == min(held)


def test_the_embedding_and_the_head_each_replace_a_layer():
    step = TrainingStep(accuracy.published().models["llama-405b"], ParallelDegrees(1, 16, 1), "interleaved:4")
    assert [*map(len, step.layers)] == [1, *[2] * 62, 1]


def test_nvidias_fp8_layout_of_llama_70b_fits_and_has_its_published_speed():
    split = ParallelDegrees(2, 8, 1, 4)
    step = TrainingStep(MODELS["llama-70b"], split, "interleaved:5", 16, fp8=True, shard_optimizer=True)
    assert [len(step.layers_of(rank)) for rank in range(8)] == [10] * 8
    assert peak_memory(step).total < 80 * 2**30
    step = replace(step, micro_batches=128)
    estimator = StepEstimator(step, Network(named("h100", 32)))
    assert estimator.seconds(step) == pytest.approx(256 * 8192 / 64 / 1664, rel=0.2)


def test_a_tied_head_is_copied_only_in_a_pipeline():
    tied = msgspec.structs.replace(GPT, vocabulary=1000, tied=True)
    for ranks, copies in ((1, 1), (2, 2)):
        step = TrainingStep(tied, ParallelDegrees(1, ranks, 1))
        assert sum(map(step.updated, range(ranks))) == GPT.parameters + copies * 1000 * H


def test_fsdp_exposes_only_the_first_gather_and_the_last_reduction():
    assert seconds(dp=8, fsdp=8, micro_batches=2) == pytest.approx(6 * PASS + 2 * 7 / 8 * BYTES / NVLINK / GPT.layers)


def test_fsdp_on_a_slow_network_is_bound_by_three_laps():
    assert seconds(dp=16, fsdp=16, nics=1, flops=1e20) == pytest.approx(3 * 15 / 16 * BYTES / NIC, rel=1e-3)
    hybrid = seconds(dp=16, fsdp=8, nics=1, flops=1e20)  # only the all-reduce of the shards crosses the network
    assert BYTES / NIC < hybrid < BYTES / NIC + 3 * BYTES / NVLINK


@pytest.mark.parametrize(
    ("settings", "passes"), [({"recompute": "full"}, 4), ({"fp8": True}, 1.5), ({"sequences": 3}, 9)], ids=str
)
def test_compute_follows_the_settings(settings, passes):
    assert seconds(**settings) == pytest.approx(passes * PASS)


def test_one_replica_stands_for_all_with_every_kind_of_parallelism():
    step = TrainingStep(MOE, ParallelDegrees(4, 2, 4, 2, 2), micro_batches=4, recompute="full")
    topology = named("h100", step.split.size)
    whole = step.simulate(Network(topology), whole=True)
    assert step.simulate(Network(topology.of(16))).seconds == pytest.approx(whole.seconds, rel=0.01)


def test_memory_matches_the_formulas():
    def memory(*degrees, **settings):
        return peak_memory(TrainingStep(GPT, ParallelDegrees(*degrees), **settings))

    count, layer = GPT.parameters, 32 * H * TOKENS
    assert memory(1, 1, 1)[1:] == (2 * count, 4 * count, 12 * count, 8 * layer)
    assert memory(1, 1, 1, bf16_gradients=True).gradients == 2 * count
    assert memory(4, 1, 1, shard_optimizer=True).optimizer == 3 * count
    assert memory(1, 1, 1, 4).total == memory(1, 1, 1).total / 4
    assert sum(memory(8, 1, 1, 1, 8)[1:4]) == 16 * count / 8 + 4 * 2 * count / GPT.layers
    assert memory(1, 4, 1)[::4] == (0, 8 * layer)  # the first stage has four micro-batches in flight
    assert memory(1, 4, 1, schedule="gpipe").activations == 32 * 2 * layer
    assert memory(1, 1, 1, recompute="full").activations == 7 * 2 * H * TOKENS + layer


@pytest.mark.parametrize("dense", [0, 3])
@pytest.mark.parametrize("schedule", ["1f1b", "interleaved:2"])
@pytest.mark.parametrize("degrees", [(4, 1, 2, 1, 4), (2, 3, 4, 2, 1), (2, 4, 1, 1, 2)])
def test_the_bounds_that_prune_the_search_are_below_the_peak_memory(degrees, schedule, dense):
    model, split = msgspec.structs.replace(MOE, dense=dense), ParallelDegrees(*degrees)
    for recompute, count in product(RECOMPUTE, (1, 12)):
        step = TrainingStep(model, split, schedule, count, recompute=recompute, shard_optimizer=True)
        assert 0 < least_state(step) + least_activations(step) <= peak_memory(step).total * (1 + 1e-9)


def invoke(arguments):
    done = CliRunner().invoke(simulate, [*arguments.split(), "--json", "-"])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout), done.stderr


def test_a_layout_that_does_not_fit_is_simulated_with_a_warning():
    found, warning = invoke("--model llama-70b --dp 64 --micro-batches 1 --topology h100")
    assert found["memory_bytes"]["total"] > 18 * 70e9
    assert "DOES NOT FIT" in warning
    assert "try --fsdp" in warning
    for sharded in ("--fsdp 64", "--dp 64 --fsdp"):
        found, warning = invoke(f"--model llama-70b {sharded} --recompute full --micro-batches 1 --topology h100")
        assert (found["ranks"], found["warnings"], warning) == (64, [], "")


def test_expert_groups_are_aligned_to_nvlink_domains(tmp_path):
    step = TrainingStep(MOE, ParallelDegrees(1, 5, 32), align=True)
    assert slots(step, named("gb200", 1), np.arange(0, 160, 32)).tolist() == [0, 32, 72, 104, 144]
    asked = "--model deepseek-v3 --pp 2 --ep 64 --micro-batches 2 --topology"
    (aligned, _), (packed, _) = invoke(f"{asked} gb200"), invoke(f"{asked} gb200 --no-align")
    assert (aligned["idle_gpus"], packed["idle_gpus"]) == (8, 0)
    assert aligned["time_s"] < 0.8 * packed["time_s"]
    (tmp_path / "full.toml").write_text('hosts = 32\nranks = 4\ndomain = 18\ngpu = "gb200"')
    assert "straddle NVLink domains" in invoke(f"{asked} {tmp_path}/full.toml")[1]


@pytest.mark.soak
@pytest.mark.limit(1200)
def test_published_training_steps_are_reproduced():
    assert np.median([abs(run.simulate() / run.seconds - 1) for run in accuracy.published().runs]) <= 0.15


def test_a_run_that_is_left_out_does_not_influence_its_prediction():
    slopes, simulated = np.array([[1.0, 0.0], [0.0, 1.0], [1.0, 1.0], [2.0, 1.0]]), np.full(4, 10.0)
    measured = simulated + slopes @ (np.array([2.0, 16.0]) - accuracy.CONSTANTS)
    assert accuracy.fit(measured, simulated, slopes) == pytest.approx([2.0, 16.0])
    assert accuracy.left_out(measured * [1, 1, 1, 3], simulated, slopes)[3] == pytest.approx(measured[3])
