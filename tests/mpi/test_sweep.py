"""The benchmark sweep on several ranks: validation of all algorithms, error detection and sampling."""

import json

import numpy as np
import pytest
from support.sweep_cases import options
from support.sweep_ranks import WORLD, after, folder

from hpcdist.algorithms import ALLREDUCE
from hpcdist.collectives.call.calls import plan
from hpcdist.collectives.choose.table import Selection
from hpcdist.errors import ArgumentError
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.schedule import cost
from hpcdist.sweep import inputs, measure, model, paths, slow_links
from hpcdist.sweep.collectives import COLLECTIVES, PINGPONG
from hpcdist.sweep.measure import Bench, Point
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import LIBRARY
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.timing import SamplingBudget
from hpcdist.tools.analyze import logs

__all__ = ["folder"]  # fixtures

pytestmark = pytest.mark.mpi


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


@pytest.mark.extra_ranks(1, 2, 5, 8)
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
    names = ["allreduce", *OTHERS]
    files = {"json": folder / "s.json", "tune": folder / "t.json"}
    asked = options(collective=",".join(names), algorithms=("direct", "shared"), max_bytes=8, format=form, **files)
    assert Sweep(WORLD, asked).run() == 0
    if WORLD.rank == 0:
        assert [rule.collective for rule in Selection.load(files["tune"]).rules] == names
        _, records = read_json(files["json"])
        assert {each.algorithm for each in records if each.check_us} == {COLLECTIVES[name].library for name in names}
        (folder / "s.txt").write_text(capsys.readouterr().out)
        for file in ("s.txt", "s.json"):
            assert {curve.collective for curve in logs.read(folder / file)} == set(names)


@pytest.mark.mpi(min_size=2)
def test_pingpong_is_validated_and_reports_one_way_time(folder, capsys, monkeypatch):
    point, names = (
        Point(7, np.dtype(DTYPES["bfloat16"]), "none", PINGPONG),
        [f"MPI_Send 0-{WORLD.size - 1}", "MPI_Send 0-1"],
    )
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


@pytest.mark.parametrize("placement", ["in_place", "out_of_place"])
def test_wrong_element_on_one_rank_is_reported_on_all(placement):
    bench, case = library_bench(placement)
    after(case, lambda: bench.target.__setitem__(slice(3, 5), -0.5))
    bench.check()
    assert (case.bad.wrong, case.bad.rank, case.bad.index) == (2, WORLD.size - 1, 3)
    assert case.bad.what == "result"
    assert case.bad.got == -0.5
    assert case.bad.want == inputs.expected(WORLD.size, 10, np.dtype("float32"), "sum")[3]


def test_modified_out_of_place_input_is_detected():
    bench, case = library_bench("out_of_place")
    after(case, lambda: bench.source.__setitem__(7, 0))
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


@pytest.mark.extra_ranks(1, 2, 5, 8)
def test_wrong_elements_are_counted_across_ranks():
    bench, case = library_bench("in_place")
    real = case.call
    case.call = lambda: (real(), bench.target.fill(np.nan))
    bench.check()
    assert case.bad.wrong == 10 * WORLD.size
    assert case.bad.rank == 0


@pytest.mark.extra_ranks(1, 2, 5, 8)
def test_sample_times_are_identical_on_all_ranks():
    with Bench(WORLD, Point(4, np.dtype("float32"), "sum"), ["ring", LIBRARY]) as bench:
        bench.warm_up(SamplingBudget(samples=5, iterations=2, seconds=1e6), bench.cases)
        assert sum(1 for _ in bench.rounds(bench.cases)) == 5
        for case in bench.cases:
            seconds = bench.seconds(case)
            assert len(seconds) == case.samples
            assert (seconds > 0).all()
            assert WORLD.allgather(seconds.tolist()) == [seconds.tolist()] * WORLD.size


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


@pytest.mark.ranks(4, 7)
def test_only_the_node_with_two_slow_links_counts_as_slow(monkeypatch):
    measure_seconds = slow_links._seconds

    def seconds(comm, peer):
        assert measure_seconds(comm, peer) > 0
        return 4.0 if 2 in (comm.rank, peer) else 1.0

    monkeypatch.setattr(slow_links, "_seconds", seconds)
    assert slow_links.slow_ranks(WORLD, range(WORLD.size)) == [2]
