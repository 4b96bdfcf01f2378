"""`hpcdist analyze`: its verdicts, their causes, its questions, and the files that it writes."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from benchmark_logs import IMB, OSU, SIZES, nccl_log
from click.testing import CliRunner

from hpcdist.sweep import report
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import Report
from hpcdist.tools.analyze.command import analyze
from hpcdist.tools.planner.commands.simulate import simulate

GPU_SWEEP = Path(__file__).parents[3] / "compat" / "releases" / "0.8.0" / "sweeps" / "gpu.json"


@pytest.fixture
def run(tmp_path):
    def run(text, options=""):
        (tmp_path / "log").write_text(text)
        done = CliRunner().invoke(analyze, [str(tmp_path / "log"), *options.split(), "--json", str(tmp_path / "json")])
        assert isinstance(done.exception, SystemExit | None), done.exception
        return done, json.loads((tmp_path / "json").read_text()) if (tmp_path / "json").exists() else None

    return run


@pytest.mark.parametrize(
    "log",
    [
        nccl_log(),
        nccl_log(16, 470, 70),
        nccl_log(8, 470, 18),
        nccl_log(8, 350, 20, "all_gather"),
        nccl_log(64, 45, 150, "alltoall"),
        nccl_log(32, 185, gpu="NVIDIA A100-SXM4-80GB"),
        nccl_log(72, 830, 30, gpu="NVIDIA GB200", per_host=4),
        nccl_log(8, 830, 30, gpu="NVIDIA B200"),
        nccl_log(32, 92, 60, gpu="NVIDIA GH200 120GB", per_host=4),
        nccl_log(8, 310, 30, gpu="AMD Instinct MI300X"),
        nccl_log(2, 47, 20, gpu="AMD Instinct MI300X"),
        nccl_log(4, 18, 20, gpu="NVIDIA L40S"),
        nccl_log(4, 32, 20, gpu="NVIDIA H100 PCIe"),
    ],
    ids=range(13),
)
def test_a_healthy_curve_is_normal(run, log):
    done, (found,) = run(log)
    assert (done.exit_code, found["verdict"], found["causes"]) == (0, "normal", [])
    assert "Verdict: NORMAL" in done.output
    assert found["points"][-1]["busbw"] == pytest.approx(found["points"][-1]["expected_busbw"], rel=0.25)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("log", "cause"),
    [
        (nccl_log(busbw=360 / 8), "1 NIC of 8"),
        (nccl_log(16, 480 / 8), "1 NIC of 8"),
        (nccl_log(64, 45 / 8, 150, "alltoall"), "1 NIC of 8"),
        (nccl_log(busbw=190), "4 NICs of 8"),
        (nccl_log(busbw=2.5), "TCP sockets"),
        (nccl_log(8, 42, 20), "PCIe instead of NVLink"),
        (nccl_log(busbw=0.1), "the rate also allows TCP"),
        (nccl_log(latency=600), "ranks share cores"),
        (nccl_log(wrong=3), "corrupted"),
        ("a:1:2 [0] NCCL INFO Using network Socket\n" + nccl_log(busbw=10), "the log says that NCCL uses TCP"),
    ],
    ids=range(10),
)
def test_a_fault_is_named(run, log, cause):
    done, (found,) = run(log)
    assert (done.exit_code, found["verdict"]) == (1, "not normal")
    assert cause in found["causes"][0]


@pytest.mark.parametrize(
    ("allowing", "too_fast", "options", "causes"),
    [
        (nccl_log(busbw=198), nccl_log(busbw=203), "--algorithm ring", ["4 NICs of 8", "at 200 instead"]),
        (nccl_log(32, 49, 40, "all_gather"), nccl_log(32, 52, 40, "all_gather"), "", ["1 NIC of 8"]),
        (nccl_log(8, 42, 20), nccl_log(8, 66, 20), "", ["PCIe instead"]),
        (nccl_log(8, 180, 20, "all_gather"), nccl_log(8, 235, 20, "all_gather"), "", ["half of the NVLinks"]),
        (nccl_log(latency=600, sizes=SIZES[:2]), nccl_log(latency=600), "", ["TCP"]),
    ],
    ids=range(5),
)
def test_no_cause_is_named_that_could_not_carry_the_measured_rate(run, allowing, too_fast, options, causes):
    for log in (allowing, too_fast):
        _, (found,) = run(log, options)
        assert found["verdict"] == "not normal"
        assert [cause in " ".join(found["causes"]) for cause in causes] == [log is allowing] * len(causes)


def test_the_same_rate_is_normal_on_a_machine_with_one_nic(run):
    assumed, (found,) = run(nccl_log(busbw=42))
    assert "reference design" in found["assumptions"][0]
    assert "give --nics" in assumed.output
    done, (found,) = run(nccl_log(busbw=42), "--nics 1 --nic-gbit 400")
    assert (done.exit_code, found["assumptions"]) == (0, [])


def test_the_tables_of_a_log_are_checked_against_each_other(run):
    done, _ = run(nccl_log() + nccl_log(busbw=190, program="all_gather"))
    assert (done.exit_code, "Possible cause: the same hosts are faster" in done.output) == (1, True)


def test_forced_settings_in_the_log_lower_the_expectation(run):
    _, (found,) = run("a:1:2 [0] NCCL INFO NCCL_NVLS_ENABLE set by environment to 0.\n" + nccl_log(8, 360, 18))
    assert found["points"][-1]["algorithm"].startswith("Ring")


@pytest.mark.parametrize(
    ("log", "question"),
    [
        (nccl_log(gpu=""), "give the hardware (--topology"),
        (nccl_log(gpu="Tesla V100-SXM2-32GB"), "no preset for hosts with Tesla V100"),
        (nccl_log(4, gpu="NVIDIA H100 NVL"), "no preset for hosts with NVIDIA H100 NVL"),
        (nccl_log(16, gpu="NVIDIA H100 PCIe"), "give --nics (per host) and --nic-gbit"),
        (nccl_log(per_host=4), "give --nics (per host) and --nic-gbit"),
        (OSU, "the number of ranks (-n)"),
        (nccl_log(1), "built with MPI"),
        (nccl_log().replace("all_reduce_perf", "hypercube_perf"), "no model of hypercube"),
    ],
    ids=range(8),
)
def test_it_asks_instead_of_guessing(run, log, question):
    done, found = run(log)
    assert done.exit_code == 2
    assert question in done.output
    assert all(point["expected_s"] is None for table in found for point in table["points"])


def test_small_sizes_alone_say_nothing_about_bandwidth(run):
    done, _ = run(nccl_log(busbw=45, sizes=SIZES[:2]))
    assert (done.exit_code, "too small to show the bandwidth" in done.output) == (2, True)


def test_mpi_benchmarks_are_judged_on_a_given_machine(run):
    done, found = run(OSU, "--topology cpu -n 16 --ranks-per-host 8")
    assert (done.exit_code, [each["verdict"] for each in found]) == (2, ["normal", "normal", "undecided"])
    assert found[1]["points"][-1]["expected_busbw"] == pytest.approx(12.5)
    _, (slow,) = run(OSU.replace("12288.00", "6100.00"), "--topology cpu --table 2")
    assert "NICs at 50 instead of 100 Gbit/s" in slow["causes"][0]
    _, (cliff,) = run(OSU.replace(" 30.00", "3000.0"), "--topology cpu -n 16 --table 3")
    assert "64 B takes 14 times as long as 16 KiB" in cliff["findings"]
    assert run(IMB, "--topology cpu --same-host")[0].exit_code == 2  # its sizes are small


@pytest.mark.parametrize(("rate", "code"), [(24500, 0), (12400, 1)])
def test_a_bidirectional_stream_fills_both_directions(run, rate, code):
    log = f"# OSU MPI Bi-Directional Bandwidth Test v7.3\n# Size Bandwidth (MB/s)\n4194304 {rate}\n"
    done, (found,) = run(log, "--topology cpu")
    assert (done.exit_code, found["points"][0]["expected_busbw"]) == (code, pytest.approx(25))


def test_the_fitted_topology_reproduces_the_log(run, tmp_path):
    _, (found,) = run(nccl_log(busbw=110, latency=120), f"--write-topology {tmp_path}/t.toml --figure {tmp_path}/f.svg")
    for point, tolerance in ((found["points"][0], 0.3), (found["points"][-1], 0.05)):
        asked = f"--collective allreduce -n 32 --nbytes {point['nbytes']} --topology {tmp_path}/t.toml --library nccl"
        simulated = json.loads(CliRunner().invoke(simulate, [*asked.split(), "--json", "-"]).stdout)
        assert simulated["time_s"] == pytest.approx(point["time_s"], rel=tolerance)
    assert "expected" in (tmp_path / "f.svg").read_text()


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--topology h9", "no topology h9"),
        ("--table 2", "at most 1"),
        ("--topology {}/one.toml", "the log has 4 hosts"),
    ],
)
def test_invalid_options_are_refused(run, tmp_path, options, error):
    (tmp_path / "one.toml").write_text("hosts = 1\nranks = 8")
    done, _ = run(nccl_log(), options.format(tmp_path))
    assert (done.exit_code, error in done.output) == (2, True)


def with_rows(healthy, slow, chosen):
    """Return the log `healthy`, with the rows of `slow` for which `chosen(number of the row, bytes)` holds."""
    lines, others = healthy.splitlines(), slow.splitlines()
    rows = [at for at, line in enumerate(lines) if not line.startswith("#")]
    for number, at in enumerate(rows):
        if chosen(number, int(lines[at].split()[0])):
            lines[at] = others[at]
    return "\n".join(lines) + "\n"


def test_slow_cycles_are_not_hidden_by_the_median(run):
    sizes = [1 << 32, 1 << 33] * 10
    _, (found,) = run(with_rows(nccl_log(sizes=sizes), nccl_log(busbw=36, sizes=sizes), lambda row, _: row >= 12))
    assert found["verdict"] == "not normal"
    assert "4 of 10 cycles" in found["findings"][0]


def test_the_sizes_of_gradient_buckets_are_judged_too(run):
    healthy, slow = (nccl_log(8, rate, 18, sizes=[1 << n for n in range(20, 34)]) for rate in (470, 75))
    _, (found,) = run(with_rows(healthy, slow, lambda _, size: 1 << 24 <= size <= 1 << 28))
    assert found["verdict"] == "not normal"
    assert "to 256 MiB it takes up to" in found["findings"][0]


def test_the_tuning_columns_change_nothing(run):
    lines = nccl_log().splitlines()
    tuned = [line if line.startswith("#") else f"{line} SM RING SIMPLE N/A N/A 16 17 524288" for line in lines]
    assert run("\n".join(tuned))[1] == run("\n".join(lines))[1]


def test_the_benchmarks_own_check_of_the_bandwidth_counts(run):
    lines = [f"{line} FAILED" if "Avg bus" in line else line for line in nccl_log().splitlines()]
    done, _ = run("\n".join(lines))
    assert done.exit_code == 1
    assert "own check of the bandwidth has failed" in done.output


def test_a_cause_without_evidence_is_only_possible(run):
    done, _ = run("export NCCL_ALGO=NVLSTree\n" + nccl_log(busbw=90))
    assert done.exit_code == 1
    assert "Possible cause:" in done.output
    assert "  Cause:" not in done.output


def test_a_collapse_at_the_largest_size_is_not_blamed_on_small_sizes(run):
    healthy, slow = (nccl_log(8, rate, 18, sizes=[1 << n for n in range(28, 34)]) for rate in (470, 90))
    _, (found,) = run(with_rows(healthy, slow, lambda _, size: size == 1 << 33))
    assert found["verdict"] == "undecided"
    assert "only 8 GiB is that slow" in found["findings"][0]


@pytest.mark.parametrize(("rate", "verdict"), [(340, "undecided"), (100, "not normal")])
def test_nominal_rates_do_not_show_that_a_network_is_normal(run, rate, verdict):
    _, (found,) = run(nccl_log(128, rate, 60, gpu="NVIDIA GB300", per_host=4), "--topology gb300")
    assert found["verdict"] == verdict


@pytest.mark.parametrize(
    ("ranks", "program", "rate", "options", "code"),
    [
        (8, "all_reduce", 95, "", 2),
        (8, "all_gather", 180, "", 2),
        (2, "all_reduce", 45, "", 2),
        (8, "all_gather", 180, "--ranks-per-host 4", 0),
        (8, "all_reduce", 95, "--ranks-per-host 8", 1),
        (8, "all_reduce", 470, "", 0),
        (8, "all_reduce", 3, "", 1),
    ],
)
def test_no_verdict_rests_on_a_guessed_layout(run, ranks, program, rate, options, code):
    done, (found,) = run(nccl_log(ranks, rate, 20, program, gpu=""), f"--topology h100 {options}")
    assert done.exit_code == code
    assert ("--ranks-per-host" in found["findings"][0]) == (code == 2)
    assert bool(found["causes"]) == (code == 1)


@pytest.mark.parametrize(
    ("options", "ms", "code"),
    [
        ("cpu --ranks-per-host 4", 15, 2),
        ("cpu --ranks-per-host 4", 500, 2),
        ("h100 --ranks-per-host 4", 500, 2),
        ("cpu --ranks-per-host 1", 12, 0),  # the link needs 8 ms
        ("cpu --ranks-per-host 1", 28, 2),
        ("cpu --ranks-per-host 1", 500, 1),
    ],
)
def test_no_verdict_rests_on_a_guessed_processor(run, options, ms, code):
    log = f"# OSU MPI Allreduce Latency Test v7.3\n# Size Avg Latency(us)\n{64 << 20} {ms * 1000}\n"
    done, (found,) = run(log, f"-n 4 --topology {options}")
    assert done.exit_code == code
    assert ("hpcdist compare" in found["findings"][0]) == (code == 2)


def gpu_sweep(us, printed):
    """Return a sweep of 1 GiB on 8 H100, in which NCCL takes `us` and the ring on its best path twice as long.

    Out of place, which a sweep's summary does not compare, all others are as fast as NCCL.
    """
    head, records = read_json(GPU_SWEEP)
    head = json.loads(json.dumps(head).replace("Emulated GPU", "NVIDIA H100 80GB HBM3"))
    head["machine"]["ranks"] = 8
    head["config"]["collective"] = "allreduce"
    factors = {("aware", "in_place"): 2, ("staged", "in_place"): 20}
    records = [
        replace(row, ranks=8, nodes=1, nbytes=1 << 30, time_us_p50=us * factors.get((row.path, row.placement), 1))
        for row in records
        if row.collective == "allreduce"
    ]
    if not printed:
        return json.dumps(head | {"results": [asdict(record) for record in records]})
    start = Report(**{name: head[name] for name in ("start_time", "command", "machine", "config", "model")})
    return "\n".join([*report.head(start), *report.nccl(records), *report.foot(records)])


@pytest.mark.parametrize("printed", [False, True])
@pytest.mark.parametrize(("us", "code", "verdict"), [(4100.0, 0, "normal"), (41000.0, 1, "not normal")])
def test_a_gpu_sweep_is_judged_by_its_nccl_rows(run, printed, us, code, verdict):
    done, found = run(gpu_sweep(us, printed))
    tables = {table["variant"].partition(",")[0]: table for table in found}
    assert done.exit_code == code
    assert tables["ncclAllReduce"]["verdict"] == tables["nccl"]["verdict"] == verdict
    assert tables["fastest hpcdist algorithm"]["findings"][0].endswith("(ncclAllReduce, float32) is 2 at 1 GiB")
    assert tables["MPI_Allreduce"]["findings"][0].endswith("is 20 at 1 GiB")


@pytest.mark.parametrize("sender", ["DEVICE (D)", "HOST (H)"])
@pytest.mark.parametrize("place", ["--same-host", "--ranks-per-host 2", "--ranks-per-host 8", "--ranks-per-host 1"])
def test_gpu_buffers_of_a_pair_are_judged_only_between_hosts(run, sender, place):
    log = f"# OSU MPI-CUDA Bandwidth Test v7.2\n# Send Buffer on {sender} and Receive Buffer on DEVICE (D)\n"
    done, _ = run(f"{log}# Size      Bandwidth (MB/s)\n{1 << 28} 24000.00\n", f"--topology a100 {place}")
    assert done.exit_code == (0 if place.endswith("1") else 2)
    assert ("within one host" in " ".join(done.output.split())) == (done.exit_code == 2)
