"""The benchmark sweep on several ranks: validation of all algorithms, error detection and saved results."""

import csv
import json
import os
import signal
from dataclasses import asdict, replace
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from mpi4py import MPI
from sweep_cases import options

from hpcdist.algorithms import ALLREDUCE
from hpcdist.collectives.calls import plan
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.mpi.cvars import Control
from hpcdist.simulate import cost
from hpcdist.sweep import inputs, limits, logs, measure, model, paths, record
from hpcdist.sweep.collectives import COLLECTIVES, PINGPONG
from hpcdist.sweep.command import sweep
from hpcdist.sweep.interrupt import Interrupt
from hpcdist.sweep.measure import Bench, Point
from hpcdist.sweep.record import LIBRARY
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.timing import SamplingBudget
from hpcdist.tuning.table import Selection
from hpcdist.util.sampling import digits

pytestmark = pytest.mark.mpi

WORLD = MPI.COMM_WORLD


@pytest.fixture
def folder(tmp_path):
    """Return a temporary directory shared by all ranks."""
    return Path(WORLD.bcast(str(tmp_path)))


@pytest.mark.sampled
@pytest.mark.paired
@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_every_algorithm_is_correct_in_place_and_out_of_place(dtype, op):
    for count in (1, 2, 61):
        point = Point(count, np.dtype(DTYPES[dtype]), op)
        names = [name for name in (*ALLREDUCE, LIBRARY) if not measure.skip_reason(name, point)]
        with Bench(WORLD, point, names) as bench:
            bench.check()
            assert {f"{c.algorithm} {c.placement}": str(c.bad) for c in bench.cases if c.bad} == {}
            assert len(bench.cases) == 2 * len(names)


OTHERS = [name for name in COLLECTIVES if name not in ("allreduce", PINGPONG)]


def others_point(collective, parts=61, dtype="float32"):
    """Return a measurement point for a collective other than all-reduce."""
    op = "sum" if COLLECTIVES[collective].reduces else "none"
    return Point(parts * WORLD.size, np.dtype(DTYPES[dtype]), op, collective)


@pytest.mark.every_size
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("collective", OTHERS)
def test_every_algorithm_of_the_other_collectives_is_correct(collective, dtype):
    point = others_point(collective, dtype=dtype)
    asked = options(collective=collective, algorithms=COLLECTIVES[collective].algorithms).sensible((0,) * WORLD.size)
    names = [name for name in (*asked.names, asked.what.nonblocking) if not measure.skip_reason(name, point)]
    assert len(names) >= 1 + (dtype == "float32")
    with Bench(WORLD, point, names, paths=paths.on_host(WORLD)) as bench:
        bench.check()
        assert {f"{case.algorithm} {case.placement}": str(case.bad) for case in bench.cases if case.bad} == {}


@pytest.mark.parametrize(
    ("collective", "out_of_place", "in_place"),  # missing chunks, summed over ranks and divided by the world size
    [
        ("reduce_scatter", 1, 1),
        ("allgather", WORLD.size, WORLD.size - 1),
        ("bcast", None, WORLD.size - 1),
        ("alltoall", WORLD.size, None),
    ],
)
def test_no_op_collectives_fail_validation(collective, out_of_place, in_place):
    with Bench(WORLD, others_point(collective), [COLLECTIVES[collective].library]) as bench:
        for case in bench.cases:
            case.call = lambda: None
        bench.check()
        wrong = {case.placement: case.bad.wrong for case in bench.cases}
    missing = {"out_of_place": out_of_place, "in_place": in_place}
    assert wrong == {place: 61 * parts * WORLD.size for place, parts in missing.items() if parts is not None}


def test_allgather_sweep_is_reported_like_an_allreduce_sweep(folder, capsys):
    asked = options(collective="allgather", algorithms=("ring",), json=folder / "s.json", figure=folder / "f.svg")
    assert Sweep(WORLD, asked).run() == 0
    WORLD.Barrier()
    rows = json.loads((folder / "s.json").read_text())["results"]
    assert {(row["algorithm"], row["collective"], row["placement"]) for row in rows} == {
        (name, "allgather", place) for name in ("ring", "MPI_Allgather") for place in ("out_of_place", "in_place")
    }
    assert all(row["count"] % WORLD.size == 0 and row["wrong"] == 0 for row in rows)
    assert [row["busbw"] for row in rows] == [pytest.approx(r["algbw"] * (1 - 1 / WORLD.size)) for r in rows]
    if WORLD.rank == 0:
        assert "# Fastest hpcdist algorithm: all-gather" in capsys.readouterr().out


@pytest.mark.parametrize("form", ["nccl", pytest.param("wide", marks=pytest.mark.long)])
def test_one_sweep_tunes_every_collective(form, folder, capsys, monkeypatch):
    monkeypatch.setattr(model, "fit", lambda *_: cost.DEFAULT)
    monkeypatch.setattr(Sweep, "_run_off", lambda *_: ())
    names = ["allreduce", *OTHERS]
    files = {"json": folder / "s.json", "tune": folder / "t.json"}
    asked = options(collective=",".join(names), algorithms=("direct", "shared"), max_bytes=8, format=form, **files)
    assert Sweep(WORLD, asked).run() == 0
    if WORLD.rank == 0:
        assert [rule.collective for rule in Selection.load(files["tune"]).rules] == names
        _, records = record.read_json(files["json"])
        assert {each.algorithm for each in records if each.check_us} == {COLLECTIVES[name].library for name in names}
        (folder / "s.txt").write_text(capsys.readouterr().out)
        for file in ("s.txt", "s.json"):
            assert {curve.collective for curve in logs.read(folder / file)} == set(names)


def test_pingpong_is_validated_and_reports_one_way_time(folder, capsys, monkeypatch):
    if WORLD.size == 1:
        pytest.skip("nobody to talk to")
    point, names = Point(7, np.dtype("int64"), "none", PINGPONG), [f"MPI_Send 0-{WORLD.size - 1}", "MPI_Send 0-1"]
    with Bench(WORLD, point, names) as bench:
        bench.check()
        assert [case.bad for case in bench.cases] == [None, None]
        case = bench.cases[1]
        case.call = lambda: None
        bench.check()
        assert case.bad.wrong == 2 * 7, "of both, and of nobody else"
        with monkeypatch.context() as patch:
            patch.setattr(measure, "sample", lambda *_: 4.0)
            assert bench.sample(case, 1) == 2.0
    assert Sweep(WORLD, options(collective=PINGPONG, algorithms=(), json=folder / "s.json")).run() == 0
    WORLD.Barrier()
    rows = json.loads((folder / "s.json").read_text())["results"]
    assert {(row["algorithm"], row["ranks"], row["nodes"]) for row in rows} == {("MPI_Send 0-1", 2, 1)}
    assert all(row["busbw"] == row["algbw"] > 0 for row in rows)
    if WORLD.rank == 0:
        assert "# Algorithm: MPI_Send 0-1, inside a node" in capsys.readouterr().out


def test_plan_of_an_unknown_collective_is_rejected():
    with pytest.raises(ArgumentError, match="no collective 'scan' for plans; choose from allreduce, "):
        plan(WORLD, np.zeros(4), collective="scan", algorithm="ring")


def library_bench(placement, count=10):
    """Return (bench, case) for the MPI library's all-reduce in the given placement."""
    bench = Bench(WORLD, Point(count, np.dtype("float32"), "sum"), [LIBRARY])
    bench.cases = [case for case in bench.cases if case.placement == placement]
    return bench, bench.cases[0]


def after(bench, case, last_rank_does):
    """Make the last rank call `last_rank_does` after each call of the case."""
    real = case.call

    def call():
        real()
        if WORLD.rank == WORLD.size - 1:
            last_rank_does(bench)

    case.call = call


@pytest.mark.parametrize("placement", ["in_place", "out_of_place"])
def test_wrong_element_on_one_rank_is_reported_on_all(placement):
    bench, case = library_bench(placement)
    after(bench, case, lambda bench: bench.target.__setitem__(slice(3, 5), -0.5))
    bench.check()
    assert (case.bad.wrong, case.bad.rank, case.bad.index) == (2, WORLD.size - 1, 3)
    assert case.bad.what == "result"
    assert case.bad.got == -0.5
    assert case.bad.want == inputs.expected(WORLD.size, 10, np.dtype("float32"), "sum")[3]


def test_modified_out_of_place_input_is_detected():
    bench, case = library_bench("out_of_place")
    after(bench, case, lambda bench: bench.source.__setitem__(7, 0))
    bench.check()
    assert (case.bad.wrong, case.bad.what, case.bad.index) == (1, "untouched input", 7)


@pytest.mark.parametrize("placement", ["in_place", "out_of_place"])
def test_no_op_allreduce_fails_validation(placement):
    bench, case = library_bench(placement)
    case.call = lambda: None
    bench.check()
    if placement == "in_place" and WORLD.size == 1:
        assert case.bad is None, "with one rank, doing nothing is right"
    else:
        assert case.bad.wrong == 10 * WORLD.size


@pytest.mark.every_size
def test_wrong_elements_are_counted_across_ranks():
    bench, case = library_bench("in_place")
    real = case.call
    case.call = lambda: (real(), bench.target.fill(np.nan))
    bench.check()
    assert case.bad.wrong == 10 * WORLD.size
    assert case.bad.rank == 0


@pytest.mark.every_size
def test_sample_times_are_identical_on_all_ranks():
    with Bench(WORLD, Point(4, np.dtype("float32"), "sum"), ["ring", LIBRARY]) as bench:
        bench.warm_up(SamplingBudget(samples=5, iterations=2))
        assert sum(1 for _ in bench.rounds()) == 5
        for case in bench.cases:
            seconds = bench.seconds(case)
            assert len(seconds) == case.samples
            assert (seconds > 0).all()
            assert WORLD.allgather(seconds.tolist()) == [seconds.tolist()] * WORLD.size


def timed(bench, seconds):
    """Set the sample times of the cases. The last rank is the slowest, so its times count."""
    for case in bench.cases:
        each = seconds.get((case.algorithm, case.placement), seconds.get(case.algorithm))
        case.times = [each if WORLD.rank == WORLD.size - 1 else each / 2] * 3


def test_near_fastest_algorithm_in_one_placement_is_a_leader_in_all():
    with Bench(WORLD, Point(4, np.dtype("float32"), "sum"), ["ring", "tree", "circulant", LIBRARY]) as bench:
        timed(
            bench,
            {"ring": 1.0, ("tree", "in_place"): 1.3, ("tree", "out_of_place"): 2.0, "circulant": 1.31, LIBRARY: 0.1},
        )
        assert [case.kind for case in bench.leaders(1.3)] == [
            c.kind for c in bench.cases if c.algorithm in ("ring", "tree")
        ]
        assert {case.placement for case in bench.leaders(1.3) if case.algorithm == "tree"} == {
            "in_place",
            "out_of_place",
        }


def test_incorrect_algorithm_is_not_a_leader():
    with Bench(WORLD, Point(4, np.dtype("float32"), "sum"), ["ring", "tree"]) as bench:
        timed(bench, {"ring": 1.0, "tree": 2.0})
        for case in bench.cases:
            if case.algorithm == "ring":
                case.call = lambda: None
        bench.source.fill(0)
        bench.check()
        wrong = {case.algorithm for case in bench.cases if case.bad}
        assert {case.algorithm for case in bench.leaders(1.0)} == {"ring", "tree"} - wrong
        assert wrong == ({"ring"} if WORLD.size > 1 else wrong)


def test_selected_cases_can_get_extra_samples():
    with Bench(WORLD, Point(4, np.dtype("float32"), "sum"), ["ring", LIBRARY]) as bench:
        bench.warm_up(SamplingBudget(samples=5, iterations=2))
        assert sum(1 for _ in bench.rounds()) == 5
        ring = [case for case in bench.cases if case.algorithm == "ring"]
        assert sum(1 for _ in bench.rounds(ring, 3)) == 15
        assert {case.algorithm: len(case.times) for case in bench.cases} == {"ring": 20, LIBRARY: 5}


@pytest.mark.parametrize("ranks_per_node", [1, 2, 99])
@pytest.mark.long
def test_fitted_cost_model_is_identical_on_all_ranks(ranks_per_node):
    topology = tuple(rank // ranks_per_node for rank in range(WORLD.size))
    fitted = model.fit(WORLD, topology)
    assert WORLD.allgather(fitted) == [fitted] * WORLD.size
    assert min(fitted.alpha, fitted.beta, fitted.gamma) > 0
    nodes = len(set(topology))
    assert (fitted.pair_beta is not None) == (nodes > 2)
    assert (fitted.lone_alpha is not None) == (nodes > 1)
    assert nodes < 2 or fitted.lone_alpha <= fitted.alpha
    assert (fitted.gap is not None) == (nodes > 2)
    assert nodes < 3 or 0 <= fitted.gap <= fitted.alpha
    several_nodes_of_several_ranks = 1 < len(set(topology)) < WORLD.size
    assert (fitted.node_alpha is not None) == several_nodes_of_several_ranks


def test_validation_compares_bits_rather_than_values(monkeypatch):
    zeros = np.zeros(10, np.float32)
    monkeypatch.setattr(inputs, "inputs", lambda *_: zeros)
    monkeypatch.setattr(inputs, "expected", lambda *_: -zeros)
    bench, case = library_bench("in_place")
    bench.check()
    assert case.bad.wrong == 10 * WORLD.size


@pytest.mark.skipif(find_spec("cupy") is not None, reason="there is a CuPy here, and maybe a GPU")
def test_device_sweep_is_rejected_without_cupy():
    result = CliRunner().invoke(sweep, ["--device", "cuda"])
    assert result.exit_code == 1
    assert ("Error: rank" in result.output and "CuPy" in result.output) == (WORLD.rank == 0)


def test_results_record_host_memory_and_path(folder):
    Sweep(WORLD, options(json=folder / "s.json", tune=folder / "t.json")).run()
    WORLD.Barrier()
    rows = json.loads((folder / "s.json").read_text())["results"]
    assert {(row["memory"], row["path"]) for row in rows} == {("host", "host")}
    assert {(rule.memory, rule.path) for rule in Selection.load(folder / "t.json").rules} == {("host", "host")}


def test_sweep_writes_json_csv_selection_table_and_figure(folder, capsys):
    names = {
        "json": folder / "s.json",
        "csv": folder / "s.csv",
        "tune": folder / "t.json",
        "figure": folder / "f",
    }
    assert Sweep(WORLD, options(explain=True, **names)).run() == 0
    text = capsys.readouterr().out
    WORLD.Barrier()
    rows = json.loads(names["json"].read_text())["results"]
    keys = {(row["algorithm"], row["nbytes"], row["placement"]) for row in rows}
    assert len(keys) == len(rows) == 4 * 3 * 2
    assert all(row["wrong"] == 0 and row["ranks"] == WORLD.size for row in rows)
    assert all((row["busbw"] > 0) == (WORLD.size > 1) for row in rows)
    with names["csv"].open() as file:
        assert [row["algorithm"] for row in csv.DictReader(file)] == [row["algorithm"] for row in rows]
    assert Selection.load(names["tune"]).choose(WORLD.size, rows[0]["nodes"], "float32", 8).algorithm in (
        *options().algorithms,
        "mpi",
    )
    assert (folder / "f.svg").exists() == (WORLD.size > 1)
    assert ("Out of bounds values : 0 OK" in text) == (WORLD.rank == 0)
    assert ("auto, 8 B float32 sum" in text) == (WORLD.rank == 0)
    if WORLD.rank == 0:
        _, *summary = text.partition("# Fastest hpcdist algorithm")[2].splitlines()
        assert summary[4].startswith("# Selection table: "), "after the headings and three sizes"
        assert all("segments: " in line for line in summary[5:]), "only the rules follow"
        assert max(map(len, summary)) <= 100


@pytest.mark.parametrize("form", ["nccl", "wide"])
@pytest.mark.long
def test_repeated_sweep_reports_the_spread_between_runs(form, folder, capsys):
    Sweep(WORLD, options(repeat=3, max_bytes=8, format=form, json=folder / "s.json")).run()
    WORLD.Barrier()
    _, records = record.read_json(folder / "s.json")
    assert len(records) == 3 * 2
    assert {(each.runs, each.samples) for each in records} == {(3, 9)}
    assert all(each.run_us_min <= each.time_us_p50 <= each.run_us_max for each in records)
    if WORLD.rank == 0:
        ring = next(each for each in records if each.algorithm == "ring")
        assert f" {digits(ring.run_us_min)}-{digits(ring.run_us_max)} " in capsys.readouterr().out


def test_case_predicted_to_be_too_slow_is_skipped_with_a_note(folder, monkeypatch, capsys):
    def foretold(records, nbytes):
        return 60.0 * (nbytes > 8 and {row.algorithm for row in records} == {"ring"})

    monkeypatch.setattr(limits, "extrapolate_seconds", foretold)
    Sweep(WORLD, options(repeat=2, max_bytes=32, json=folder / "s.json")).run()
    WORLD.Barrier()
    head, records = record.read_json(folder / "s.json")
    sizes = {name: {each.nbytes for each in records if each.algorithm == name} for name in ("ring", LIBRARY)}
    assert sizes == {"ring": {8}, LIBRARY: {8, 32}}
    (note,) = head["left_out"]
    assert note.startswith("ring is skipped at 32 B float32 sum: it needs at least 5 calls of about 60 s")
    assert capsys.readouterr().out.replace("\n#   ", " ").count(f"# note: {note}") == (WORLD.rank == 0)


def test_first_size_is_skipped_if_the_cost_model_predicts_it_too_slow(capsys):
    slow = Sweep(WORLD, options(min_bytes=128))
    slow.model = replace(slow.model, beta=1.0)
    assert slow.run() == 0
    assert not slow.report.results
    assert len(slow.report.left_out) == (3 if WORLD.size > 1 else 0)


def test_report_names_the_executor_and_the_python_overhead(folder, monkeypatch, capsys):
    monkeypatch.setenv("HPCDIST_COMPILED", "0")
    comm = WORLD.Dup()
    Sweep(comm, options(max_bytes=8, json=folder / "s.json")).run()
    comm.Free()
    WORLD.Barrier()
    document = json.loads((folder / "s.json").read_text())
    assert document["machine"]["executor"] == "python"
    ran = {(row["algorithm"], row["executor"]) for row in document["results"]}
    assert ran == {("ring", "python"), ("recursive_doubling", "python"), (LIBRARY, None)}
    if WORLD.rank == 0:
        text = capsys.readouterr().out
        assert "# executor: python" in text
        cost = "take several times as long in plain Python, and ordinary arrays cannot use shared memory"
        assert f"{cost}; unset HPCDIST_COMPILED" in text.replace("\n#   ", " ")


def test_sent_bytes_match_the_schedule(folder):
    Sweep(WORLD, options(algorithms=("ring",), json=folder / "s.json")).run()
    WORLD.Barrier()
    for row in json.loads((folder / "s.json").read_text())["results"]:
        ours = row["algorithm"] == "ring"
        least = 2 * (WORLD.size - 1) / WORLD.size * row["nbytes"]
        assert row["sent_bytes"] == (pytest.approx(least) if ours else None)
        assert (row["predicted_us"] is not None) == ours


def test_one_sweep_covers_segment_sizes_and_library_algorithms(folder, capsys):
    files = {"json": folder / "s.json", "tune": folder / "t.json"}
    asked = options(algorithms=("ring",), segment_bytes=(16, 64), library_algorithms=True, **files)
    assert Sweep(WORLD, asked).run() == 0
    WORLD.Barrier()
    rows = json.loads(files["json"].read_text())["results"]
    ours = {(row["nbytes"], row["segment_nbytes"]) for row in rows if row["algorithm"] == "ring"}
    assert ours == {(8, 16), (32, 16), (32, 64), (128, 16), (128, 64)}, "one for all segments that cut nothing"
    assert {row["algorithm"] for row in rows} > {"ring", LIBRARY, "library:ring", "library:recursive_doubling"}
    assert all(row["wrong"] == 0 for row in rows)
    assert {bracket.algorithm for rule in Selection.load(files["tune"]).rules for bracket in rule.choose} <= {
        "ring",
        "mpi",
    }
    if WORLD.size > 1 and WORLD.rank == 0:
        assert "# ring/16B " in capsys.readouterr().out, "the model's table tells segments apart"


def test_library_control_variables_are_restored_after_a_sweep():
    name = "coll_tuned_priority" if "Open MPI" in MPI.Get_library_version() else "MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM"
    before = Control(name).value
    swept = Sweep(WORLD, options(algorithms=(), library=False, library_algorithms=True, max_bytes=8))
    assert swept.run() == 0
    assert Control(name).value == before
    assert not getattr(swept.library, "made", ()), "the communicators made for it are freed"


def test_unwritable_output_file_raises_on_all_ranks_before_measuring(folder):
    if WORLD.rank == 0:
        (folder / "taken").write_text("a file, no folder")
    WORLD.Barrier()
    with pytest.raises(AgreedError, match=r"rank 0: .*taken/s.json cannot be written"):
        Sweep(WORLD, options(json=folder / "taken" / "s.json")).run()


def test_size_beyond_available_memory_is_rejected_before_measuring():
    with pytest.raises(AgreedError, match=rf"--max-bytes 100 TiB needs at least .* TiB .* {WORLD.size} rank"):
        Sweep(WORLD, options(max_bytes=100 << 40)).run()


def test_bfloat16_sweep_skips_the_mpi_library(capsys, folder):
    Sweep(WORLD, options(dtype=("bfloat16",), json=folder / "s.json")).run()
    WORLD.Barrier()
    rows = json.loads((folder / "s.json").read_text())["results"]
    assert {row["algorithm"] for row in rows} == set(options().algorithms)
    if WORLD.rank == 0:
        assert "MPI_Allreduce is skipped" in capsys.readouterr().out


def test_wrong_element_fails_the_sweep(monkeypatch, capsys):
    real = inputs.expected
    monkeypatch.setattr(inputs, "expected", lambda *args: real(*args) + 1)
    assert Sweep(WORLD, options(max_bytes=8)).run() == 1
    if WORLD.rank == 0:
        shown = capsys.readouterr()
        assert "FAILED" in shown.out
        assert "ring, 8 B float32 sum, in_place:" in shown.err
        assert f"{2 * WORLD.size} wrong elements, the first on rank 0: result[0] is" in shown.err


def test_disabled_validation_records_no_error_count(folder):
    assert Sweep(WORLD, options(check=False, json=folder / "s.json")).run() == 0
    WORLD.Barrier()
    assert {row["wrong"] for row in json.loads((folder / "s.json").read_text())["results"]} == {None}


def test_signal_to_one_rank_stops_all_and_keeps_partial_results(folder, monkeypatch):
    real = Sweep._save

    def save_and_be_interrupted(sweep):
        real(sweep)
        if WORLD.rank == WORLD.size - 1 and not sweep.report.interrupted:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(Sweep, "_save", save_and_be_interrupted)
    assert Sweep(WORLD, options(json=folder / "s.json")).run() == 130
    WORLD.Barrier()
    document = json.loads((folder / "s.json").read_text())
    assert document["interrupted"] is True
    assert {row["nbytes"] for row in document["results"]} == {8}


def test_interruption_is_recorded_before_the_ranks_agree_to_stop(folder, monkeypatch):
    real, said = Sweep._point, []

    def be_interrupted(sweep, *arguments):
        if WORLD.rank == 0 and not said and sweep.report.results:
            os.kill(os.getpid(), signal.SIGTERM)
            said.append(json.loads((folder / "s.json").read_text())["interrupted"])
        return real(sweep, *arguments)

    monkeypatch.setattr(Sweep, "_point", be_interrupted)
    assert Sweep(WORLD, options(json=folder / "s.json")).run() == 128 + signal.SIGTERM
    assert said == ([True] if WORLD.rank == 0 else [])


def test_signal_during_a_file_write_is_recorded_in_the_file(folder, monkeypatch):
    signals = iter([signal.SIGTERM])

    def be_interrupted(path, report):
        text = json.dumps(asdict(report))
        for number in signals:
            os.kill(os.getpid(), number)
        path.write_text(text)

    sweep = Sweep(WORLD, options(json=folder / f"{WORLD.rank}.json"))
    monkeypatch.setattr(record, "write_json", be_interrupted)
    with Interrupt(WORLD, sweep._mark_interrupted):
        sweep._write_json(sweep.options.json)
    assert json.loads(sweep.options.json.read_text())["interrupted"] is True


def test_second_signal_invokes_the_original_handler():
    with Interrupt(WORLD) as interrupt:
        os.kill(os.getpid(), signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)
    assert interrupt.exit_code == 130
