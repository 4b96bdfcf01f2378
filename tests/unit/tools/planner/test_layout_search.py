"""The layout search of `hpcdist simulate`, and that the command ignores no option."""

import json
from itertools import product

import pytest
from click.testing import CliRunner

from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import named
from hpcdist.tools.planner.commands.simulate import simulate
from hpcdist.tools.planner.commands.simulate_step import StepOptions
from hpcdist.tools.planner.language_model import model
from hpcdist.tools.planner.training_step import ParallelDegrees, TrainingStep
from hpcdist.tools.planner.training_step.config import RECOMPUTE
from hpcdist.tools.planner.training_step.memory import peak_memory

CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 8,
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_attention_heads": 64,
    "num_key_value_heads": 4,
    "vocab_size": 32000,
    "max_position_embeddings": 8192,
}
DENSE, MOE = "--model dense.json", "--model moe.json"
STEP, RING = f"{DENSE} --topology h100 --micro-batches 1", "--collective allreduce -n 4 --algorithm ring"
SEARCH = f"{DENSE} -n 8 --global-batch 16 --search"


@pytest.fixture(autouse=True)
def configs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    experts = {"model_type": "mixtral", "num_local_experts": 4, "num_experts_per_tok": 2}
    (tmp_path / "dense.json").write_text(json.dumps(CONFIG))
    (tmp_path / "moe.json").write_text(json.dumps(CONFIG | experts))


def invoke(arguments):
    return CliRunner().invoke(simulate, arguments.split())


def figures(arguments):
    done = invoke(f"{arguments} --json -")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


@pytest.mark.parametrize("job", [f"{DENSE} -n 16 --global-batch 32", f"{MOE} -n 24 --global-batch 24 --fp8"])
def test_the_layouts_are_ranked_and_agree_with_their_simulation(job):
    found = figures(f"{job} --search")
    assert [each["time_s"] for each in found] == sorted(each["time_s"] for each in found)
    assert all(each["layout"]["tp"] <= CONFIG["num_key_value_heads"] for each in found)
    for layout in (*found[:2], found[len(found) // 2], found[-1]):
        simulated = figures(f"{job} --topology h100 {layout['options']}")
        assert layout["time_s"] == pytest.approx(simulated["time_s"], rel=0.05)
        assert layout["memory_bytes"] == pytest.approx(simulated["memory_bytes"])
        assert (simulated["ranks"], simulated["global_batch"]) == (layout["ranks"], layout["global_batch"])
        assert simulated["warnings"] == []


def test_no_simulated_layout_beats_the_first():
    best, times = figures(f"{DENSE} -n 4 --global-batch 4 --search")[0], []
    for tp, pp, fsdp, recompute in product((1, 2, 4), (1, 2, 4), (False, True), RECOMPUTE):
        if dp := 4 // (tp * pp):
            split = ParallelDegrees(dp, pp, 1, tp, dp if fsdp else 1)
            step = TrainingStep(model("dense.json"), split, "1f1b", 4 // dp, recompute=recompute, shard_optimizer=True)
            if peak_memory(step).total <= 72 * 2**30:
                times.append(step.simulate(Network(named("h100", 4))).seconds)
    assert best["time_s"] <= 1.01 * min(times)


def test_given_options_stay_fixed_and_the_margin_is_kept():
    found = figures(f"{SEARCH} --tp 2 --recompute full --shard-optimizer --memory-margin 0.5")
    assert {tuple(map(each["layout"].get, ("tp", "recompute", "fsdp"))) for each in found} == {(2, "full", 1)}
    assert max(each["memory_bytes"]["total"] for each in found) <= 40 * 2**30
    assert all(each["layout"]["fsdp"] == each["layout"]["dp"] for each in figures(f"{SEARCH} --fsdp"))


def test_the_report_has_the_model_the_table_and_the_error():
    output = invoke(SEARCH).output
    for text in ("7,302,414,336 parameters", "16 x 8,192 tokens", "8 GPUs (h100)", "memory [GiB]", "Expected error"):
        assert text in output


def test_the_number_of_gpus_and_the_batch_determine_the_rest():
    found = figures(f"{DENSE} --topology h100 -n 32 --tp 2 --pp 2 --fsdp --global-batch 16 --sequence-length 1024")
    assert found["name"].endswith("8 x 2 x 1 x 2 GPUs")
    assert found["tokens_per_s"] * found["time_s"] == pytest.approx(16 * 1024)


def test_the_split_is_printed():
    output = invoke(f"{STEP} --pp 3 --schedule interleaved:2").output
    assert "Layers per pipeline rank: 3 3 2\nLayers per stage: 1 1 1 2 2 1\n" in output


def test_a_layout_within_the_margin_gets_a_warning():
    assert figures(f"{STEP} --tp 4")["warnings"] == []
    assert "may run out of memory" in figures(f"{STEP} --tp 4 --memory-margin 0.7")["warnings"][0]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (f"{DENSE} -n 8 --search", "--search needs the number of GPUs, -n, and --global-batch"),
        (f"{DENSE} -n 11 --global-batch 4 --search", "no layout uses all 11 GPUs"),
        ("--model llama-70b -n 8 --global-batch 8 --search", "no layout fits in 72.0 GiB"),
        (f"{SEARCH} --micro-batches 2", "--micro-batches does not apply to --search"),
        (f"{SEARCH} --schedule zbv", "--search supports --schedule 1f1b and interleaved:N"),
        (f"{SEARCH} --straggler 0=0.5", "--straggler needs a single layout"),
        (f"{SEARCH} --timeline t.json", "--timeline needs a single layout"),
        (f"{SEARCH} --topology a100 --fp8", "the a100 has no FP8"),
        (f"{STEP} -n 8 --dp 2", "-n must equal --dp x --pp x --ep x --tp (2), got 8"),
        (f"{STEP} -n 6 --tp 4", "-n must be a multiple of --pp x --ep x --tp (4), got 6"),
        (f"{STEP} -n 8 --global-batch 12", "--global-batch must be a multiple"),
        (f"{STEP} -n 8 --global-batch 16", "needs --micro-batches 2, got 1"),
        (f"{STEP} --tp 128", "the number of heads (64) must be divisible by --tp"),
        (f"{STEP} --dp 8 --straggler 3=0.5", "there is no rank 3"),
    ],
)
def test_a_request_that_cannot_be_honoured_is_refused(arguments, error):
    done = invoke(arguments)
    assert done.exit_code == 2
    assert error in " ".join(done.output.split())


def test_a_collective_warns_about_every_option_of_a_training_step():
    for option in simulate.params:
        if option.name in StepOptions.__dataclass_fields__ and option.name != "model":
            value = {"recompute": "full", "margin": "0.5"}.get(option.name, "" if option.is_flag else "1")
            done = invoke(f"{RING} {option.opts[0]} {value}")
            assert done.exit_code == 0
            assert f"{option.opts[0]} has no effect without --model" in done.stderr


@pytest.mark.parametrize(
    ("request_", "option"),
    [
        *((STEP, each) for each in ("--skew 1", "--no-align", "--tp-overlap", "--shard-optimizer", "--no-overlap")),
        *((STEP, each) for each in ("--seed 1", "--routing ecmp", "--background 0.5", "--slow-link 0=0.5")),
        (f"{STEP} --fsdp 2", "--shard-optimizer"),
        (f"{STEP} --fsdp 2", "--no-overlap"),
        *((STEP, option) for option in ("--nbytes 2", "--calls 2", "--groups 2", "--trees 2", "--algorithm ring")),
        (RING, "--trees 2"),
        (SEARCH, "--skew 1"),
        (RING, "--background 0.5"),
        ("--collective alltoall -n 4", "--gamma 1"),
        ("--collective alltoall -n 4 --topology h100 --library nccl", "--protocol ll"),
    ],
)
def test_an_option_with_nothing_to_act_on_gets_a_warning(request_, option):
    assert f"Warning: {option.split()[0]} has no effect" in invoke(f"{request_} {option}").stderr
