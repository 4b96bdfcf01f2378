"""Running the all-reduce benchmarks: rounds, measurement, launching, buffer contents and the command line."""

import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from allreduce_rows import lines_with, of, report, row
from click.testing import CliRunner
from mpi4py import MPI

from hpcdist.cli.main import main
from hpcdist.tools.bench import all_reports
from hpcdist.tools.bench.allreduce import (
    addresses,
    algorithms,
    cases,
    commits,
    half_precision,
    network,
    node,
    patterns,
    table,
)
from hpcdist.tools.bench.allreduce.cases import SizeCases
from hpcdist.tools.bench.allreduce.compare import groups, slower
from hpcdist.tools.bench.allreduce.record import AGAIN, AllreducePart
from hpcdist.tools.bench.allreduce.rounds import Rounds, RoundSettings, case_seconds
from hpcdist.tools.bench.allreduce.task import (
    ADDRESSED,
    AUTO,
    COPY,
    LIBRARY,
    Link,
    Task,
)
from hpcdist.tools.bench.harness import launch, peers, processes
from hpcdist.tools.bench.harness.launch import HERE
from hpcdist.tools.bench.harness.peers import GLOO, INTEL, MPICH, NAMES, NEW, OLD, OPEN_MPI, Peer
from hpcdist.tools.bench.harness.saved import read
from hpcdist.tools.bench.standalone import harness
from hpcdist.tools.cluster import plan
from hpcdist.util.sampling import order

# --- two commits ---


def two(us, part=commits.PART, rounds=5):
    """Return rows in which the old commit takes 10 us and the new one takes `us`."""
    return [row(peer, 8, i, part, us={AUTO: each}) for i in range(rounds) for peer, each in ((OLD, 10.0), (NEW, us))]


@pytest.mark.parametrize(
    ("rows", "behind"),
    [
        (two(10.4), False),
        (two(10.6), True),
        (two(10.6, rounds=4), False),
        ([*two(10.6), *two(9.0, AGAIN)], False),
        ([*two(10.6), *two(10.7, AGAIN)], True),
    ],
)
def test_regression_is_judged_by_the_lower_bound_and_a_rerun_takes_precedence(rows, behind):
    assert slower(of(rows)) == behind


def test_commit_table_shows_the_first_measurement_and_the_rerun():
    text = table.text(of([*two(10.6), *two(9.0, AGAIN)]))
    assert "| 8 B | **1.06 (1.06-1.06, n=5)** | 0.90 (0.90-0.90, n=5) | ring/4MiB | ring/4MiB | 5 |" in text
    assert AGAIN not in [group.part for group in groups(two(10.6), commits.PART)]


def test_regressed_sizes_are_measured_again(tmp_path, monkeypatch):
    class Slower(Nowhere):
        """A launcher on which the new commit takes twice as long as the old one at 8 B."""

        def ranks(self, peer, count, program):
            processes = super().ranks(peer, count, program)
            out = Path(json.loads(Path(program[-1]).read_text())["out"])
            found = json.loads(out.read_text())
            found["machine"] = {}
            for each in found["rows"]:
                each["times"][AUTO] = [2.0 if peer.name == NEW and each["nbytes"] == 8 else 1.0]
            out.write_text(json.dumps(found))
            return processes

    monkeypatch.setattr(commits, "LocalMachine", Slower)
    monkeypatch.setattr(commits, "commits", lambda old, folder: [Peer(OLD, folder, ""), Peer(NEW, folder, "", folder)])
    done = called(
        tmp_path, "commits", "--old", "HEAD", "--sizes", "8,64", "--ranks", "2", "--hosts", "0", "--rounds", "5"
    )
    assert done.exit_code == 1, done.output
    rows = read(tmp_path / "bench.json", AllreducePart).rows
    assert {row.nbytes for row in rows if row.part == commits.PART} == {8, 64}
    assert {row.nbytes for row in rows if row.part == AGAIN} == {8}


# --- rounds ---


class Nowhere:
    """A fake launcher whose jobs write synthetic results; jobs of the `failing` libraries exit with an error."""

    name = HERE

    def __init__(self, failing=(), missing=()):
        self.failing, self.missing, self.started = failing, list(missing), []

    def ranks(self, peer, count, program):
        self.started.append(peer.name)
        task = json.loads(Path(program[-1]).read_text())
        found = [
            {
                "nbytes": nbytes,
                "samples": 1,
                "times": {name: [float(nbytes)] for name in task["cases"]},
                "wrong": {},
                "cores": {},
                "refill": dict.fromkeys(task["cases"], 123456.7),
                "predicted": {},
                "chosen": "",
                "seconds": float(nbytes),
            }
            for nbytes in task["sizes"]
        ]
        found = {"machine": {"cpu": "a processor"}, "rows": found, "missing": self.missing}
        Path(task["out"]).write_text(json.dumps(found))
        code = f"print('no such luck'); raise SystemExit({int(peer.name in self.failing)})"
        return [processes.Process([sys.executable, "-c", code])]

    gloo = ranks


def rounds(place, asked, names=NAMES, sizes=(1, 100), tables=None):
    part = AllreducePart()
    task = Task(sizes, (), "", 0.1, 1, 1, 1, 1, 0)
    there = [Peer(name, Path("python"), "") for name in names]
    Rounds(SimpleNamespace(write=lambda: None), part, place, there, asked, task, node.cases, tables).run()
    return part


def test_library_order_is_rotated_and_reversed_between_rounds():
    place = Nowhere()
    report = rounds(place, RoundSettings("node", 2, 3, 3, 0.0, ()))
    assert place.started == [*NAMES, *NAMES[::-1], *NAMES[1:], NAMES[0]]
    assert len(report.rows) == 3 * len(NAMES) * 2
    assert report.machine == {"cpu": "a processor"}


def test_sizes_over_their_time_budget_get_the_minimum_rounds():
    report = rounds(Nowhere(), RoundSettings("node", 2, 5, 2, 20.0, ()), [OPEN_MPI])
    assert sorted((row.nbytes, row.round) for row in report.rows) == [
        *((1, number) for number in range(5)),
        *((100, number) for number in range(2)),
    ]


def test_no_job_is_started_without_sizes():
    place = Nowhere()
    assert rounds(place, RoundSettings("node", 2, 5, 2, 20.0, ()), sizes=()).rows == place.started == []


def test_library_that_fails_twice_is_dropped_and_reported():
    place = Nowhere(failing=[MPICH])
    report = rounds(place, RoundSettings("node", 2, 4, 4, 0.0, ()), [OPEN_MPI, MPICH])
    assert place.started.count(MPICH) == 2
    assert place.started.count(OPEN_MPI) == 4
    first, _, last = report.missing
    assert first.startswith("2 ranks: MPICH, round 1: the job exited with 1: no such luck")
    assert "MPICH: dropped after round 2" in last


def test_size_that_does_not_fit_is_reported_and_other_sizes_still_run():
    report = rounds(Nowhere(missing=["1 TiB left out: no room"]), RoundSettings("node", 2, 3, 3, 0.0, ()), [OPEN_MPI])
    first, *_ = missing = report.missing
    assert first == "2 ranks: Open MPI, round 1: 1 TiB left out: no room"
    assert len(missing) == 3
    assert len(report.rows) == 3 * 2


def test_rows_record_tuning_and_token_bucket_refill():
    report = rounds(
        Nowhere(), RoundSettings("node", 2, 1, 1, 0.0, ()), [OPEN_MPI, MPICH], tables={MPICH: Path("table")}
    )
    assert {each.peer: each.tuned for each in report.rows} == {OPEN_MPI: False, MPICH: True}
    assert report.rows[0].refill[AUTO] == 123460.0


def test_time_budget_per_case_is_an_equal_share_with_a_minimum():
    asked = RoundSettings("node", 2, 10, 10, 1000.0, ())
    assert case_seconds(asked, peers=4, sizes=3, cases=7) == pytest.approx((25 - 4) / 21)
    assert case_seconds(asked, peers=400, sizes=3, cases=7) == 0.002


def test_job_is_terminated_on_timeout():
    why = processes.call([processes.Process([sys.executable, "-c", "import time; time.sleep(100)"])], 0.2)
    assert why.startswith("the job timed out")


def test_output_of_a_program_is_returned_unless_it_fails_or_times_out():
    def python(code):
        return processes.Process([sys.executable, "-c", code])

    assert python("print(input().upper())").output("text") == "TEXT\n"
    with pytest.raises(processes.ProcessError, match="exited with 1: gone"):
        python("print('partial'); raise SystemExit('gone')").output()
    with pytest.raises(processes.ProcessError, match=r"did not finish within 0\.1 s"):
        python("import time; time.sleep(100)").output(seconds=0.1)


def test_failing_process_terminates_the_others():
    sleeper = processes.Process([sys.executable, "-c", "import time; time.sleep(100)"])
    failing = processes.Process([sys.executable, "-c", "raise SystemExit('gone')"])
    assert processes.call([sleeper, failing], 60) == "the job exited with 1: gone"


def test_sizes_that_exceed_memory_are_skipped_and_reported():
    part = AllreducePart()
    assert node.fitting(part, (8, 1 << 40), 2) == (8,)
    assert part.missing[0].startswith("2 ranks: 1 TiB left out: needs about 12 TiB")


def test_registered_arrays_must_fit_into_shared_memory(monkeypatch):
    monkeypatch.setattr(node, "SHARED_MEMORY", Path("/proc"))  # /proc reports no free space
    part = AllreducePart()
    assert node.fitting(part, (1 << 20,), 2) == ()
    assert part.missing == [
        "2 ranks: 1 MiB left out: registered arrays need 2 MiB, but /proc has 0 B free",
    ]


# --- per-rank measurement ---


def test_all_cases_get_the_same_number_of_calls_per_sample():
    task = Task((), (LIBRARY, COPY), "", 0.1, 1, 1, 40, 1, 0)
    with SizeCases(MPI.COMM_SELF, 64, task, None) as size:
        size.prepare()
        assert size.cases[0].call.args[1][1] == MPI.FLOAT  # mpi4py does not have to infer the datatype
        calls = []
        for case in size.cases:
            case.call = lambda name=case.name: calls.append(name)
        size.cases[1].call = lambda: (calls.append(COPY), time.sleep(0.02))
        assert size.measure() == 1
    assert 1 <= size.iterations <= 5
    warm_up = [LIBRARY, COPY]
    untimed = 1
    assert calls == warm_up + [LIBRARY] * (untimed + size.iterations) + [COPY] * (untimed + size.iterations)


def test_alignment_cases_use_the_stated_offsets_and_give_correct_results():
    with SizeCases(MPI.COMM_SELF, 64, Task((), tuple(ADDRESSED), "", 0.1, 1, 1, 1, 1, 0), None) as size:
        size.prepare()
        for case in size.cases:
            source, target = ADDRESSED[case.name][1]
            assert case.buffer.ctypes.data % 4096 == source
            assert case.result.ctypes.data % 4096 == (source if target is None else target)
            assert (case.result is case.buffer) == (target is None)
        size.check()
        assert not any(case.wrong for case in size.cases)
        size.cases[-1].call = lambda: None
        size.check()
        assert size.cases[-1].wrong == 16  # the previous call's output must not pass as a result


def test_token_bucket_refills_at_the_link_rate_until_full():
    turns = harness.InterleavedCases(harness.MpiRanks(MPI.COMM_SELF), 8, SimpleNamespace(link=Link(8 * 10**6, 1000)))
    assert turns.refill([100e-6, 900e-6, 200e-6]) == pytest.approx(200)
    assert turns.refill([1.0]) == 1000


@pytest.mark.sampled
@pytest.mark.parametrize("size", [1, 2, 5, 50])
def test_standalone_harness_inputs_have_exact_sums(size):
    found = [harness.float32s(rank, size) for rank in range(size)]
    assert np.sum([each.own.astype(float) for each in found], axis=0).tolist() == found[0].sum.astype(float).tolist()
    assert all(each.own.min() > 0 for each in found)
    assert np.log2(found[0].small.max()) + found[0].calls * np.log2(size) <= harness.LARGEST


def test_standalone_harness_uses_the_same_case_order():
    for number in range(7):
        assert harness.order([*"abc"], number) == order([*"abc"], number)


# --- launching ---


def test_hydra_launches_through_an_agent_and_gloo_launches_on_each_host():
    hosts = launch.Hosts("name", plan.network(3, 10**9), "1gbit", Path("/agent"))
    (process,) = hosts.ranks(Peer(MPICH, Path("/m/bin/python"), ""), 2, ["-m", "program"])
    words = " ".join(process.argv)
    assert "exec --name name -- /m/bin/mpiexec.hydra -launcher ssh -launcher-exec /agent -hosts n1,n2 -ppn 1" in words
    assert process.variables["UCX_TLS"] == "tcp,self"
    (process,) = hosts.ranks(Peer(INTEL, Path("/i/bin/python"), ""), 2, ["-m", "program"])
    assert "-bootstrap ssh -bootstrap-exec /agent" in " ".join(process.argv)
    assert process.variables["FI_PROVIDER_PATH"] == "/i/lib/libfabric"
    processes = hosts.gloo(Peer(GLOO, Path("/t/bin/python"), ""), 3, ["program"])
    assert [process.variables["RANK"] for process in processes] == ["0", "1", "2"]
    assert {process.variables["MASTER_ADDR"] for process in processes} == {"10.77.1.1"}
    assert {process.variables["GLOO_SOCKET_IFNAME"] for process in processes} == {"eth0"}
    assert [process.argv[process.argv.index("--host") + 1] for process in processes] == ["n1", "n2", "n3"]


def test_missing_library_is_reported_with_the_reason(tmp_path):
    (tmp_path / "mpich.log").write_text("ERROR: no matching\n distribution\n")
    found, missing = peers.find((OPEN_MPI, MPICH, GLOO), tmp_path, tmp_path / "python")
    assert found == []
    assert [words.partition(":")[0] for words in missing] == [OPEN_MPI, MPICH, GLOO]
    assert "run `make bench-peers` to create it" in missing[0]
    assert missing[1].endswith("the installation log ends with: ERROR: no matching distribution")


def test_library_import_failure_is_reported_with_its_error_output(tmp_path):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\necho no module named torch >&2\nexit 1\n")
    python.chmod(0o755)
    assert peers.find((GLOO,), tmp_path, python) == (
        [],
        [f"Gloo: {python} cannot load the library: no module named torch"],
    )


# --- buffer contents ---


@pytest.mark.parametrize("dtype", cases.SMALL)
@pytest.mark.parametrize("size", [2, 4, 7])
def test_small_inputs_stay_normal_and_finite_for_the_stated_number_of_calls(dtype, size):
    numbers = cases.numbers_of(0, size, dtype)
    largest, least = (float(pick(np.abs(numbers.small.astype(float)))) for pick in (np.max, np.min))
    assert least >= float(2.0 ** (1 - cases.LARGEST[dtype]))  # no subnormal number
    assert largest * float(size) ** numbers.calls <= 2.0 ** cases.LARGEST[dtype]
    assert (
        numbers.calls >= half_precision.SAMPLES.iterations if dtype == "float16" and size == 2 else numbers.calls >= 6
    )


@pytest.mark.parametrize("count", [1, harness.TILE - 1, harness.TILE, 3 * harness.TILE + 5])
def test_buffers_are_filled_and_incorrect_elements_are_counted(count):
    buffer, tile = np.zeros(count, "f4"), np.arange(1, harness.TILE + 1, dtype="f4")
    harness.fill(buffer, tile)
    assert harness.wrong(buffer, tile) == 0
    np.testing.assert_array_equal(buffer, np.resize(tile, count))
    buffer[-1] += 1
    assert harness.wrong(buffer, tile) == 1


def test_misplaced_chunk_is_detected():
    buffer, tile = np.zeros(1 << 20, "f4"), cases.numbers_of(1, 4, "float32").sum
    harness.fill(buffer, tile)
    half = buffer.size // 2
    assert harness.wrong(np.concatenate([buffer[half:], buffer[:half]]), tile) > 0.9 * buffer.size


# --- command line ---


def called(tmp_path, verb, *words):
    places = ["--out", str(tmp_path)]
    if verb not in ("table", "commits"):
        places += ["--environments", str(tmp_path)]
    return CliRunner().invoke(main, ["bench", verb, *places, *words])


def test_table_subcommand_regenerates_text_and_figures_from_json(tmp_path):
    report().write(tmp_path / "bench.json")
    done = called(tmp_path, "table")
    assert done.exit_code == 0, done.output
    assert "![2 ranks, one machine](node-2.png)" in (tmp_path / "bench.md").read_text()


def test_table_subcommand_needs_existing_results(tmp_path):
    assert "run a benchmark first" in called(tmp_path, "table").output


def test_command_fails_and_reports_when_no_library_is_installed(tmp_path):
    done = called(tmp_path, "node", "--torch", str(tmp_path / "none"), "--no-tune")
    assert done.exit_code == 1
    text = (tmp_path / "bench.md").read_text()
    assert all(" does not exist; " in lines_with(f"- node: {name}: ", text)[0] for name in NAMES)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["node", "--sizes", "6"], "must be a positive multiple of 4 bytes"),
        (["node", "--ranks", "1"], "rank or host count must be"),
        (["node", "--peers", "NCCL"], "no library 'NCCL'"),
        (["network", "--rates", "fast"], "expected a rate"),
        (["commits"], "Missing option '--old'"),
        (["commits", "--old", "HEAD", "--hosts", "1"], "rank or host count must be"),
    ],
)
def test_invalid_arguments_are_rejected(tmp_path, words, said):
    done = called(tmp_path, *words)
    assert done.exit_code == 2
    assert said in done.output


def test_all_subcommand_divides_its_time_budget_among_parts(tmp_path, monkeypatch):
    given = {}
    for part in (patterns, node, algorithms, half_precision, addresses, network):
        monkeypatch.setattr(
            part, "measure", lambda draft, beside, part_name=part.PART, **asked: given.update({part_name: asked})
        )
    called(tmp_path, "all", "--seconds", "780")
    seconds = {name: each["seconds"] for name, each in given.items()}
    points = len(given["network"]["rates"]) * len(given["network"]["ranks"])
    assert sum(seconds.values()) + (points - 1) * seconds["network"] == pytest.approx(780)
    assert seconds["node"] / seconds["network"] == pytest.approx(node.SECONDS / network.SECONDS)


def test_unknown_commit_is_rejected(tmp_path):
    done = called(tmp_path, "commits", "--old", "no-such-commit")
    assert done.exit_code == 1
    assert "Error: fatal: " in done.output
    assert not (tmp_path / "bench.json").exists()


def test_every_report_kind_is_registered_for_regeneration():
    folders = {path.parent.name for path in Path(all_reports.__file__).parent.glob("*/report.py")}
    assert folders <= {kind.name for kind in all_reports.KINDS}
