"""`hpcdist simulate` refuses oversized or invalid requests before it simulates, and keeps users' text literal."""

import shlex

import pytest
from click.testing import CliRunner

from hpcdist import algorithms
from hpcdist.simulate.collective import WARMUP_STEPS, simulated_size
from hpcdist.simulate.message_counts import fewest_messages
from hpcdist.simulate.workload import Workload
from hpcdist.tools.planner.commands.simulate import simulate

ALLREDUCE, LLAMA = "--collective allreduce", "--model llama-70b --topology h100"
WITH_PARAMETERS = [
    "one_shot",
    "two_shot:3",
    "two_shot:40",
    "sparing:0+1",
    "shadowed",
    "shadowed:direct",
    "shared",
    "shared:ring",
    "hierarchical:tree+direct",
    "hierarchical:halving_doubling+ring",
    "double_binary_trees:50",
    "multi_ring",
    "multi_tree:2+3",
    "pipelined:3",
]


def invoke(arguments):
    return CliRunner().invoke(simulate, shlex.split(arguments))


@pytest.mark.sampled
@pytest.mark.parametrize("name", [*algorithms.ALLREDUCE, *WITH_PARAMETERS])
@pytest.mark.parametrize(("ranks", "per_host"), [(5, 1), (16, 4), (23, 6), (40, 40)])
def test_the_estimate_is_a_close_lower_bound(name, ranks, per_host):
    hosts = [rank // per_host for rank in range(ranks)]
    schedule = algorithms.allreduce(name, ranks, hosts)
    whole, extrapolated = sum(len(step.rows()) for step in schedule.steps), simulated_size(schedule)[0]
    assert whole / 4 <= fewest_messages(name, ranks, hosts[-1] + 1) <= whole
    assert fewest_messages(name, ranks, hosts[-1] + 1, longest_run=WARMUP_STEPS) <= extrapolated


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (f"{ALLREDUCE} -n 1000000 --topology h100", "ring on 1,000,000 ranks has at least 48,000,000 messages"),
        (f"{ALLREDUCE} -n 2048", "direct on 2,048 ranks"),
        (f"{ALLREDUCE} -n 120000 --algorithm circulant", "the limit is 2,500,000"),
        (f"{ALLREDUCE} -n 100000 --algorithm in_network", "the limit is 2,500,000"),
        (f"{ALLREDUCE} -n 1000000 --topology h100 --groups 500000 --algorithm tree", "use fewer --groups"),
        (f"{ALLREDUCE} -n 4 --topology virtual --nbytes 0 --calls 100000", "packets, but the limit is 500,000"),
        (f"{ALLREDUCE} -n 4 --algorithm ring --algorithm rung", "'rung'"),
        (f"{ALLREDUCE} -n 4 --chakra out", "exactly one --algorithm"),
        (f"{ALLREDUCE} -n 5000 --algorithm ring --chakra out", "use fewer ranks with --chakra"),
        (f"{ALLREDUCE} -n 50000 --algorithm tree --chakra out", "one file per rank"),
        (f"{ALLREDUCE} -n 4 --jitter nan", "not a finite number"),
        (f"{ALLREDUCE} -n 4 --alpha inf", "not in the range"),
        ("--collective alltoall -n 100000", "pairwise on 100,000 ranks"),
        ("--collective alltoall -n 4 --algorithm ring", "no all-to-all called 'ring'"),
        ("--collective allgather -n 4 --algorithm in_network", "in_network is an all-reduce"),
        (f"{LLAMA} --chakra out --timeline t.json", "--chakra needs a --collective"),
        (f"{LLAMA} --micro-batches 1000000", "--micro-batches must be at most 6,250"),
        (f"{LLAMA} --pp 1000000", "cannot split 80 layers"),
        (f"{LLAMA} --schedule interleaved:1000000", "cannot split 80 layers"),
        (f"{LLAMA} --ep 1000000", "lower --micro-batches or --ep"),
        (f"{LLAMA} --tp 3", "hidden size (8192) must be divisible by --tp"),
        (f"{LLAMA} --dp 6 --fsdp 4", "--dp (6) must be a multiple of --fsdp, got 4"),
        (f"{LLAMA} --fsdp", "give --fsdp N, or --dp N --fsdp"),
        (f"{LLAMA} --library nccl", "applies only to a --collective"),
        ("--model llama-70b --topology a100 --fp8", "the a100 has no FP8"),
        ("--collective bcast -n 4", "needs --library"),
        ("--collective sendrecv -n 4 --library mpi", "no model of sendrecv"),
        (f"{ALLREDUCE} -n 4 --protocol ll", "need --library nccl"),
        (f"{ALLREDUCE} -n 4 --library nccl --jitter 0.1", "--library excludes"),
        (f"{ALLREDUCE} -n 200000 --library nccl", "at most 131,072 ranks"),
        (f"{ALLREDUCE} -n 8 --library nccl --algorithm circulant", "choose from ring, tree, nvls"),
        (f"{ALLREDUCE} -n 8 --library nccl --algorithm nvls --topology a100", "a topology with NVLink SHARP"),
        (f"{ALLREDUCE} -n 16 --library nccl --topology h100 --slow-link 3=0", "of n0, number 3 is down"),
        (f"{ALLREDUCE} -n 8 --algorithm multi_ring:0", "channels must be from 1 to 64"),
        (f"{ALLREDUCE} -n 8 --algorithm multi_tree:a", "as in multi_tree:8"),
        (f"{LLAMA} --dp 1000000000", "1 to 2,097,152 hosts"),
    ],
)
def test_a_request_is_refused_before_any_work(tmp_path, monkeypatch, arguments, error):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(Workload, "add")
    assert error in invoke(arguments).output
    assert not [*tmp_path.iterdir()]


def test_chakra_uses_the_only_algorithm_of_a_collective(tmp_path):
    pytest.importorskip("google.protobuf.proto")
    assert invoke(f"--collective alltoall -n 2 --chakra {tmp_path}").exit_code == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["pairwise.0.et", "pairwise.1.et"]


def test_file_names_are_neither_markup_nor_formulas(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "[red]a.py").write_text("from hpcdist.algorithms import ring\ndef f(size):\n    return ring(size)\n")
    assert "[red]a.py:f" in invoke(f"{ALLREDUCE} -n 2 --algorithm ring --algorithm [red]a.py:f").output
    keys = ("layers", "hidden", "attention", "scores", "mlp", "vocabulary", "sequence")
    (tmp_path / "$a^^$.toml").write_text("".join(f"{key} = 2\n" for key in keys))
    done = invoke("--model $a^^$.toml --topology h100 --micro-batches 1 --timeline step.svg")
    assert done.exit_code == 0, done.output
    assert "$a^^$.toml" in (tmp_path / "step.svg").read_text()
