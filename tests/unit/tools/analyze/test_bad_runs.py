"""`hpcdist compare` and `hpcdist analyze` pass no run that is wrong, failed, unfinished or slow."""

import json
from dataclasses import asdict, replace
from itertools import combinations
from pathlib import Path

import pytest
from benchmark_logs import nccl_log
from click.testing import CliRunner

from hpcdist.cli.main import main
from hpcdist.sweep import report
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import Report

MIB = 1 << 20
SIZES = [1 << power for power in range(3, 34)]
SWEEP = Path(__file__).parents[3] / "compat" / "releases" / "0.8.0" / "sweeps" / "gpu.json"
HEALTHY = nccl_log(sizes=SIZES)


@pytest.fixture
def hpcdist(tmp_path):
    def run(command, *texts, options=()):
        files = [tmp_path / f"{number}.log" for number in range(len(texts))]
        for file, text in zip(files, texts, strict=True):
            file.write_text(text)
        done = CliRunner().invoke(main, [command, *map(str, files), *options])
        assert isinstance(done.exception, SystemExit | None), done.exception
        return done

    return run


def slowed(log, factor, least=0, most=1 << 40, columns=(5, 9), rows=None):
    """Multiply the times in a band of sizes. Column 9 is in place, and `rows` counts from the table's end."""
    lines = log.splitlines()
    table = [at for at, line in enumerate(lines) if line.split()[0].isdecimal()]
    for at in table if rows is None else [table[-row] for row in rows]:
        cells = lines[at].split()
        for column in columns if least <= int(cells[0]) <= most else ():
            cells[column] = f"{float(cells[column]) * factor:.2f}"
            cells[column + 1 : column + 3] = (f"{float(rate) / factor:.2f}" for rate in cells[column + 1 : column + 3])
        lines[at] = " ".join(cells)
    return "\n".join([*lines, ""])


def osu(share=1.0, sizes=(4, 1024, MIB, 16 * MIB, 256 * MIB), check="Pass"):
    rows = "".join(f"{size} {20 + 1.75 * size / 12.5e3 / share:.2f} {check}\n" for size in sizes)
    return f"# OSU MPI Allreduce Latency Test v7.0\n# Size Avg Latency(us) Validation\n{rows}"


def imb(sizes=(8, 1024, MIB), defects=0, ends=True):
    head = (
        "# Benchmarking Allreduce\n# #processes = 8\n#bytes #repetitions t_min[usec] t_max[usec] t_avg[usec] defects\n"
    )
    rows = "".join(f"{size} 100 1.0 900.0 {9 + size / 5e3:.2f} {defects}\n" for size in sizes)
    return head + rows + ("# All processes entering MPI_Finalize\n" if ends else "")


def sweep(printed, in_place=100.0, out_of_place=100.0, wrong=0, last_line="", **changes):
    """Return the output or the JSON of a sweep of one function and size."""
    head, records = read_json(SWEEP)
    head["config"]["collective"] = "allreduce"
    first = next(row for row in records if row.collective == "allreduce")
    first = replace(first, algorithm="mine.py:ring", wrong=wrong)
    times = {"out_of_place": out_of_place, "in_place": in_place}
    records = [replace(first, placement=name, time_us_min=us, time_us_p50=us) for name, us in times.items()]
    if not printed:
        return json.dumps(head | changes | {"results": [asdict(record) for record in records]})
    start = Report(**{name: head[name] for name in ("start_time", "command", "machine", "config", "model")})
    return "\n".join([*report.head(start), *report.nccl(records), *report.foot(records), last_line])


CYCLES = nccl_log(sizes=[1 << 30] * 10)
CUT = HEALTHY[: HEALTHY.index("  2147483648 ")]
LATE = "mine.py:ring is wrong for fractions (9 elements of float32 on 2 ranks): its sums differ"
BAD = {
    "nccl wrong": (HEALTHY, nccl_log(busbw=720, wrong=2, sizes=SIZES), "62 wrong results"),
    "nccl crash": (HEALTHY, CUT + "n1: Test NCCL failure common.cu:1\n", "the run failed"),
    "nccl hang": (HEALTHY, CUT, "ends after 1 GiB"),
    "nccl hang at the start": (HEALTHY, HEALTHY[: HEALTHY.index("#wrong\n") + 7], "no measurement"),
    "nccl in place": (HEALTHY, slowed(HEALTHY, 1.2, columns=[9]), "1.20  slower in place"),
    "nccl cycle": (CYCLES, slowed(CYCLES, 2, rows=[3]), "2.00  slower in its slowest cycle"),
    "nccl cycle in place": (CYCLES, slowed(CYCLES, 2, columns=[9], rows=[3]), "2.00  slower in its slowest cycle"),
    "nccl second run": (HEALTHY, HEALTHY + slowed(HEALTHY, 2), "31 slower"),
    "osu wrong": (osu(), osu(2, check="Fail"), "5 wrong results"),
    "osu crash": (osu(), osu(sizes=[4]) + "Segmentation fault\n", "the run failed"),
    "osu hang": (osu(), osu(sizes=[4, 1024]), "1 KiB instead of 256 MiB: the run hung or was killed, or it had a"),
    "osu hang in the second run": (osu(), osu() + osu(sizes=[4]), "smaller -m"),
    "imb wrong": (imb(), imb(defects=1), "3 wrong results"),
    "imb hang": (imb(), imb([8], ends=False), "hung or was killed"),
    "text wrong": (sweep(True), sweep(True, 50, 50, wrong=1), "2 wrong results"),
    "text late check": (sweep(True), sweep(True, 50, 50, last_line=f"# warning: {LATE}"), "1 wrong results"),
    "text exception": (sweep(True), sweep(True, last_line="# FAILED: other.py:tree has raised"), "other.py:tree"),
    "text interrupted": (sweep(True), sweep(True, last_line="# interrupted: only the sizes above"), "interrupted"),
    "text in place": (sweep(True), sweep(True, 140, 60), "1.40  slower in place"),
    "json wrong": (sweep(False), sweep(False, 50, 50, wrong=1), "WRONG results of mine.py:ring"),
    "json late check": (sweep(False), sweep(False, warnings=[LATE]), LATE),
    "json exception": (sweep(False), sweep(False, left_out=["skipped: other.py:tree fails"]), "other.py:tree"),
    "json interrupted": (sweep(False), sweep(False, interrupted=True), "interrupted"),
    "text and json": (sweep(True), sweep(False, interrupted=True), "interrupted"),
}


@pytest.mark.parametrize("name", BAD)
def test_compare_fails_for_a_bad_later_run(hpcdist, name):
    good, bad, finding = BAD[name]
    assert hpcdist("compare", good, good).exit_code == 0
    done = hpcdist("compare", good, bad)
    assert (done.exit_code, finding in done.output) == (1, True)
    assert "wrong" not in finding.lower() or "faster" not in done.output


@pytest.mark.parametrize("name", ["nccl crash", "nccl hang", "osu crash", "imb wrong", "json interrupted"])
def test_compare_reports_a_bad_earlier_run_and_passes_the_mended_one(hpcdist, name):
    good, bad, finding = BAD[name]
    done = hpcdist("compare", bad, good)
    assert (done.exit_code, finding in done.output) == (0, True)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (HEALTHY, nccl_log(sizes=SIZES[:9])),
        (osu(), osu(sizes=[256 * MIB])),
        (osu(), osu(sizes=[4]) + osu(sizes=[256 * MIB])),
        (osu(sizes=[4]), osu()),
        (imb(), imb([8])),
        (CYCLES, slowed(CYCLES, 3, rows=[10])),
        (sweep(False), sweep(False, left_out=["skipped: f calls COMM_WORLD; use only the communicator it is given"])),
    ],
    ids=["nccl-tests", "OSU from a larger size", "OSU in two parts", "OSU before", "IMB", "warm-up", "needs all ranks"],
)
def test_compare_passes_a_run_that_is_only_shorter_or_warms_up(hpcdist, before, after):
    assert hpcdist("compare", before, after).exit_code == 0


@pytest.mark.parametrize(
    ("log", "finding"),
    [
        (slowed(HEALTHY, 1.3, 1024 * MIB, 2048 * MIB), "above the limit at 1 GiB, 2 GiB;"),
        (slowed(HEALTHY, 1.5, 256 * MIB, 256 * MIB, columns=[9]), "256 MiB in place takes"),
        (slowed(HEALTHY, 2, 16 * MIB, 256 * MIB), "64 MiB, 128 MiB, 256 MiB;"),
        (slowed(HEALTHY, 2, 8192 * MIB), "above the limit at 8 GiB;"),
        (slowed(HEALTHY, 2, 32 << 10, 128 << 10), "128 KiB takes 2.0 times as long as 256 KiB"),
        (slowed(CYCLES, 1.5, rows=[3]), "1 GiB in its slowest cycle takes"),
        (nccl_log(8, 470, 65, sizes=SIZES), "small sizes take 65"),
        (nccl_log(busbw=720), "much faster than expected"),
    ],
    ids=range(8),
)
def test_analyze_has_no_verdict_between_normal_and_faulty(hpcdist, log, finding):
    done = hpcdist("analyze", log)
    assert (done.exit_code, finding in done.output, "too small" in done.output) == (2, True, False)


@pytest.mark.parametrize(("share", "code"), [(1.0, 0), (0.8, 0), (0.6, 2), (0.42, 2), (0.3, 1)])
def test_normal_needs_three_quarters_of_the_bandwidth(hpcdist, tmp_path, share, code):
    (tmp_path / "t.toml").write_text("hosts = 8\nnic = 12.5e9\n")
    options = ["--topology", str(tmp_path / "t.toml"), "--ranks", "8", "--ranks-per-host", "1"]
    assert hpcdist("analyze", osu(share), options=options).exit_code == code


def test_a_normal_table_is_within_the_limits_that_it_reports(hpcdist):
    (table,) = json.loads(hpcdist("analyze", HEALTHY, options=["--json", "-"]).stdout)
    assert table["verdict"] == "normal"
    assert all(point["time_s"] <= point["limit_s"] for point in table["points"])
    assert table["points"][-1]["limit_s"] == pytest.approx(1.25 * table["points"][-1]["expected_s"])


@pytest.mark.parametrize(
    ("change", "finding"),
    [
        (lambda log: log, ""),
        (lambda log: slowed(log, 2, 16 * MIB, 64 * MIB), "50% of the healthy rate at 64 MiB"),
        (lambda log: slowed(log, 2, columns=[9]), "50% of the healthy rate at 8 GiB in place"),
        (lambda log: log + log[: log.index("  2147483648 ")] + log, "failed; repeat this test"),
    ],
    ids=range(4),
)
def test_hosts_pass_only_if_no_test_is_bad(hpcdist, change, finding):
    log = nccl_log(16, sizes=SIZES)
    logs = [log.replace("node-0", one).replace("node-1", other) for one, other in combinations("abcd", 2)]
    done = hpcdist("analyze", change(logs[0]), *logs[1:])
    assert (done.exit_code, finding in done.output) == (2 if finding else 0, True)
    assert ("No host, link or rack is below" in done.output) == (not finding)
