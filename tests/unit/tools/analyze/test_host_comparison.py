"""Tests of `hpcdist analyze` on logs of many hosts, and of the checks of `hpcdist slow-hosts`."""

import json
from itertools import combinations

import pytest
from click.testing import CliRunner

from hpcdist.cli.main import main

HOSTS = [f"gpu{number:02}" for number in range(1, 9)]
PAIRS = [*combinations(HOSTS, 2)]


def log(hosts, busbw=40.0, wrong=0, sizes=(1 << 28, 1 << 30), fails=False):
    """Return the output of all_reduce_perf with two GPUs on each host."""
    ranks = [host for host in hosts for _ in range(2)]
    lines = ["# Collective test starting: all_reduce_perf"]
    lines += [f"#  Rank {n} Group 0 Pid 7 on {host} device {n % 2} [0x07] NVIDIA H100" for n, host in enumerate(ranks)]
    lines.append("#  size count type redop root time algbw busbw #wrong time algbw busbw #wrong")
    if fails:
        return "\n".join([*lines, f"{hosts[0]}: Test NCCL failure common.cu:1 'unhandled system error'", ""])
    algbw = busbw * len(ranks) / (2 * len(ranks) - 2)
    for size in sizes:
        lines.append(f"{size} {size // 4} float sum -1" + 2 * f" {size / algbw / 1e3:.1f} {algbw:.2f} {busbw} {wrong}")
    return "\n".join([*lines, f"# Out of bounds values : {wrong}", f"# Avg bus bandwidth : {busbw}", ""])


@pytest.fixture
def analyze(tmp_path):
    def run(texts, *options):
        files = [tmp_path / f"{number}.log" for number in range(len(texts))]
        for file, text in zip(files, texts, strict=True):
            file.write_text(text)
        return CliRunner().invoke(main, ["analyze", *map(str, files), *options])

    return run


def ending(result):
    return result.exit_code, result.stdout.splitlines()[-1]


def test_hosts_that_are_alike_pass(analyze):
    result = analyze([log(pair, 38.0 + number % 5) for number, pair in enumerate(PAIRS)])
    assert ending(result) == (0, "No hosts for sbatch --exclude.")


@pytest.mark.parametrize(
    ("fault", "words"),
    [({"busbw": 20.0}, "is slow: 50%"), ({"wrong": 3}, "gives wrong values"), ({"fails": True}, "fails")],
)
def test_a_faulty_host_is_named(analyze, fault, words):
    result = analyze([log(pair, **fault) if "gpu03" in pair else log(pair) for pair in PAIRS])
    assert f"HOST: gpu03 {words}" in result.stdout
    assert ending(result) == (1, "sbatch --exclude=gpu03")


def test_a_host_that_corrupts_only_some_runs_is_named(analyze):
    wrong = ("gpu01", "gpu05"), ("gpu05", "gpu07")
    assert ending(analyze([log(pair, wrong=int(pair in wrong)) for pair in PAIRS])) == (1, "sbatch --exclude=gpu05")


def test_one_file_with_all_pairs_gives_its_groups_and_a_heat_map(analyze):
    far = {"gpu02", "gpu05", "gpu06"}
    text = "".join(log(pair, 12.0 if len(far.intersection(pair)) == 1 else 40.0) for pair in PAIRS)
    result = analyze([text], "--heat-map")
    assert "the uplink between gpu[01,03-04,07-08] and gpu[02,05-06] is slow: 30%" in result.stdout
    assert "gpu02    6 # # # # #   . .\n" in result.stdout
    assert ending(result) == (1, "sbatch --exclude=gpu[02,05-06]")
    assert len(result.stdout.splitlines()) < 25


def test_a_slow_link_is_in_the_json(analyze):
    result = analyze([log(pair, 10.0 if pair == PAIRS[1] else 40.0) for pair in PAIRS], "--json", "-")
    (fault,) = json.loads(result.stdout)["faults"]
    assert (fault["part"], fault["sides"], round(fault["share"], 2)) == ("link", [["gpu01"], ["gpu03"]], 0.25)


def test_runs_inside_single_hosts_are_compared(analyze):
    alone = [log([host], 200.0 if host == "gpu07" else 400.0) for host in HOSTS]
    assert ending(analyze([*alone, *map(log, PAIRS)])) == (1, "sbatch --exclude=gpu07")


def test_runs_on_four_hosts_name_the_host_that_the_slow_ones_share(analyze):
    result = analyze([log(hosts, 20.0 if "gpu02" in hosts else 40.0) for hosts in combinations(HOSTS[:6], 4)])
    assert ending(result) == (1, "sbatch --exclude=gpu02")


def test_one_slow_pair_convicts_neither_host(analyze):
    result = analyze([log(HOSTS[at : at + 2], 40.0 if at else 20.0) for at in range(0, 8, 2)])
    assert "UNDECIDED: gpu[01-02]" in result.stdout
    assert ending(result) == (2, "No hosts for sbatch --exclude.")


@pytest.mark.parametrize("text", ["", log(["a", "b"], sizes=[8]), log(["a;b", "c"])], ids=["empty", "sizes", "name"])
def test_a_log_that_cannot_be_compared_is_reported(analyze, text):
    result = analyze([text, *map(log, PAIRS)])
    assert "skipped" in result.stdout
    assert ending(result) == (2, "No hosts for sbatch --exclude.")


def test_the_report_fits_on_a_screen_however_many_hosts_are_slow(analyze):
    result = analyze(["".join(log([f"n{number}"], 400.0 if number % 3 else 100.0) for number in range(300))])
    assert len(result.stdout.splitlines()) < 20
    assert ending(result)[1].count(",") == 99


def test_runs_on_growing_numbers_of_hosts_are_judged_one_by_one(analyze):
    texts = [log(HOSTS[:count]) for count in (1, 2, 4)]
    assert len(json.loads(analyze(texts, "--json", "-").stdout)) == 3
    assert "--heat-map needs" in analyze(texts, "--heat-map").stderr


def test_different_benchmarks_on_different_hosts_are_judged_one_by_one(analyze):
    texts = [log(PAIRS[0]), log(PAIRS[1]).replace("all_reduce_perf", "all_gather_perf")]
    assert len(json.loads(analyze(texts, "--json", "-").stdout)) == 2


def test_a_table_can_still_be_judged_with_the_model(analyze):
    assert len(json.loads(analyze([*map(log, PAIRS)], "--table", "2", "--json", "-").stdout)) == 1
    assert "choose it with --table" in analyze([*map(log, PAIRS)], "--figure", "a.png").stderr


@pytest.mark.parametrize(
    ("hosts", "options", "words"),
    [(None, [], "inside a Slurm job"), ("n[1-2]", [], "at least 3"), ("n[1-4]", ["--launcher", "nil"], "not in PATH")],
)
def test_the_search_refuses_what_it_cannot_run(hosts, options, words):
    variables = {"SLURM_JOB_NODELIST": hosts, "SLURM_NODELIST": None, "SLURM_JOB_ID": "1"}
    result = CliRunner().invoke(main, ["slow-hosts", *options], env=variables)
    assert result.exit_code == 2
    assert words in result.stderr
