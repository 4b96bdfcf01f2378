"""Multi-rank tests of the sweep on device buffers: transfer paths, result validation and output files."""

import csv
import json

import gpus
import numpy as np
import pytest
from default_path import automatic_path
from mpi4py import MPI
from support import sweep_cases
from support.sweep_ranks import after, folder

import hpcdist
from hpcdist.algorithms import ALLREDUCE, SHARED
from hpcdist.collectives.choose.table import Selection
from hpcdist.device.paths import AUTO, AWARE, PEER, STAGED
from hpcdist.errors import AgreedError
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.sweep import inputs, measure, memory, paths
from hpcdist.sweep.measure import Bench, Point, SamplingBudget
from hpcdist.sweep.record import LIBRARY
from hpcdist.sweep.run import Sweep
from hpcdist.tools.bench import gpu as benchmark
from hpcdist.tools.bench import kernels

__all__ = ["automatic_path", "folder"]  # fixtures

pytestmark = pytest.mark.mpi

WORLD = MPI.COMM_WORLD
DEVICE = gpus.GPU
GPUS = len(set(WORLD.allgather(DEVICE.identity)))
ALL_PATHS = (STAGED, AWARE, PEER)
POSSIBLE = ALL_PATHS if gpus.IS_AWARE else (STAGED, PEER)
OF_LIBRARY = (STAGED, AWARE) if gpus.HAS_AWARE_COLLECTIVES else (STAGED,)
FLOAT32 = np.dtype(np.float32)


@pytest.fixture(autouse=True)
def without_nccl(monkeypatch):
    """Give the same rows whether or not each rank has a GPU of its own."""
    monkeypatch.setattr(paths, "_why_no_nccl", lambda *_: "these tests do without it")


def options(**changes):
    """Return the options for a sweep that takes a few milliseconds."""
    usual = {"algorithms": ("ring", SHARED), "format": "wide", "device": "cuda", "path": ALL_PATHS}
    return sweep_cases.options(**{**usual, **changes})


def bench(names, count=10, dtype=FLOAT32, op="sum", asked=ALL_PATHS, **more):
    """Return a Bench on device buffers for those of the requested paths that are available."""
    return Bench(
        WORLD, Point(count, dtype, op), names, accelerator=DEVICE, paths=paths.find(WORLD, DEVICE, asked), **more
    )


def only(names, path, placement, count=10):
    """Return a Bench restricted to one case, and that case."""
    made = bench(names, count)
    made.cases = [case for case in made.cases if (case.path, case.placement) == (path, placement)]
    return made, made.cases[0]


# --- result validation ---


@pytest.mark.paired
@pytest.mark.limit(300)
@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_every_algorithm_is_correct_on_every_path(dtype, op):
    for count in (1, 61):
        point = Point(count, DTYPES[dtype], op)
        names = [name for name in ("ring", "tree", SHARED, LIBRARY) if not measure.skip_reason(name, point)]
        with bench(names, count, DTYPES[dtype], op) as made:
            made.check()
            wrong = {f"{c.algorithm} {c.path} {c.placement}": str(c.bad) for c in made.cases if c.bad}
            assert wrong == {}
            found = {(case.algorithm, case.path) for case in made.cases}
            ours = {(name, path) for name in ("ring", "tree") for path in POSSIBLE}
            theirs = {(LIBRARY, path) for path in OF_LIBRARY if LIBRARY in names}
            assert found == ours | {(SHARED, PEER)} | theirs
            assert len(made.cases) == 2 * len(found)


@pytest.mark.parametrize("placement", ["in_place", "out_of_place"])
@pytest.mark.parametrize(("name", "path"), [("ring", STAGED), ("ring", PEER), (SHARED, PEER), (LIBRARY, STAGED)])
def test_wrong_element_on_one_rank_is_reported_on_all_ranks(name, path, placement):
    made, case = only([name], path, placement)
    after(case, lambda: made.target[3:5].fill(-0.5))
    made.check()
    assert (case.bad.wrong, case.bad.rank, case.bad.index) == (2, WORLD.size - 1, 3)
    assert (case.bad.what, case.bad.got) == ("result", -0.5)
    assert case.bad.want == inputs.expected(WORLD.size, 10, FLOAT32, "sum")[3]


def test_modified_out_of_place_input_is_detected():
    made, case = only([LIBRARY], STAGED, "out_of_place")
    after(case, lambda: made.source[7:8].fill(0))
    made.check()
    assert (case.bad.wrong, case.bad.what, case.bad.index) == (1, "untouched input", 7)


@pytest.mark.parametrize("placement", ["in_place", "out_of_place"])
def test_operation_that_does_nothing_fails_validation(placement):
    made, case = only(["ring"], STAGED, placement)
    case.call = lambda: None
    made.check()
    if placement == "in_place" and WORLD.size == 1:
        assert case.bad is None, "with one rank, doing nothing is right"
    else:
        assert case.bad.wrong == 10 * WORLD.size


def test_validation_compares_bits_rather_than_values(monkeypatch):
    zeros = np.zeros(10, FLOAT32)
    monkeypatch.setattr(inputs, "inputs", lambda *_: zeros)
    monkeypatch.setattr(inputs, "expected", lambda *_: -zeros)
    made, case = only([LIBRARY], STAGED, "in_place")
    made.check()
    assert case.bad.wrong == 10 * WORLD.size


@pytest.mark.parametrize("path", OF_LIBRARY)
@pytest.mark.parametrize("placement", ["in_place", "out_of_place"])
def test_library_call_waits_for_the_callers_kernels(path, placement):
    made, case = only([LIBRARY], path, placement, count=1000)
    buffer = made.target if case.in_place else made.source
    for number in (1, 2):
        gpus.slow(DEVICE.current(), seconds=0.05)
        buffer.fill(number)
        case.call()
        assert (gpus.peek(made.target) == number * WORLD.size).all(), "peek waits for nothing"


def test_large_buffer_is_filled_completely():
    count = (1 << 18) + 7  # more than a piece
    with bench([LIBRARY], count) as made:
        made.buffers.fill(made.target, 0xA5)
        assert (gpus.peek(made.target).view(np.uint8) == 0xA5).all()


# --- paths ---


def test_path_that_auto_selects_is_measured_once():
    with bench(["ring"], asked=(PEER, AUTO)) as made:
        assert [(case.path, case.placement) for case in made.cases] == [
            (PEER, "out_of_place"),
            (PEER, "in_place"),
        ]
    with bench(["ring"], asked=(AUTO, STAGED)) as made:
        assert [case.path for case in made.cases] == [PEER, PEER, STAGED, STAGED]


def test_unavailable_path_is_skipped_with_the_reason():
    found = paths.find(WORLD, DEVICE, ALL_PATHS)
    assert tuple(found.taken) == POSSIBLE
    if not gpus.IS_AWARE:
        assert "is not CUDA-aware (HPCDIST_CUDA_AWARE=0)" in found.impossible[AWARE]


@pytest.mark.skipif(gpus.IS_AWARE, reason="here, MPI takes device memory")
def test_sweep_with_no_available_path_is_rejected_on_all_ranks():
    with pytest.raises(AgreedError, match=r"none of the paths in --path is available\. aware: .*HPCDIST_CUDA_AWARE=0"):
        Sweep(WORLD, options(path=(AWARE,)), DEVICE)


def test_allocation_failure_on_one_rank_raises_on_all_ranks(monkeypatch):
    def no_room(count, dtype):
        raise MemoryError(f"no room for {count} elements")

    if WORLD.rank == WORLD.size - 1:
        monkeypatch.setattr(type(DEVICE), "empty", staticmethod(no_room))
    with pytest.raises(AgreedError, match=f"rank {WORLD.size - 1}: MemoryError: no room for 10 elements"):
        Bench(WORLD, Point(10, FLOAT32, "sum"), ["ring"], accelerator=DEVICE)


def test_a_gpu_that_is_too_small_is_found_before_measuring(monkeypatch):
    real = type(DEVICE).empty

    def limited(self, count, dtype):
        if WORLD.rank == WORLD.size - 1 and count * np.dtype(dtype).itemsize > 1 << 20:
            raise MemoryError
        return real(self, count, dtype)

    monkeypatch.setattr(type(DEVICE), "empty", limited)
    monkeypatch.setattr(type(DEVICE), "unused_bytes", lambda _: 0)  # blocks kept from earlier tests would suffice
    with pytest.raises(AgreedError, match=r"--max-bytes 1 MiB needs up to .* on this rank's GPU"):
        Sweep(WORLD, options(sizes=(8, 1 << 20)), DEVICE).run()


def test_batches_stay_within_the_checked_device_memory(monkeypatch):
    monkeypatch.setattr(memory, "OPEN_SCRATCH", 1)
    sweep = Sweep(WORLD, options(algorithms=("ring", "tree", SHARED), sizes=(1 << 20,), samples=1), DEVICE)
    real = measure.sample
    used = []
    monkeypatch.setattr(measure, "sample", lambda *given: used.append(DEVICE._pool.used_bytes()) or real(*given))
    before = DEVICE._pool.used_bytes()
    assert sweep.run() == 0
    assert max(used) - before <= sweep._footprints["allreduce"].peak(*sweep.options.points()).device


# --- output ---


def test_a_sweep_writes_memory_and_path_of_every_row(folder, capsys):
    names = {"json": folder / "s.json", "csv": folder / "s.csv", "tune": folder / "t.json", "figure": folder / "f"}
    assert Sweep(WORLD, options(explain=True, **names), DEVICE).run() == 0
    text = capsys.readouterr().out
    WORLD.Barrier()
    document = json.loads(names["json"].read_text())
    rows = document["results"]
    cases = {(row["algorithm"], row["path"]) for row in rows}
    ours = {("ring", path) for path in POSSIBLE}
    assert cases == ours | {(SHARED, PEER)} | {(LIBRARY, path) for path in OF_LIBRARY}
    assert len(rows) == len(cases) * 2 * 3
    assert {row["memory"] for row in rows} == {"cuda"}
    assert all(row["wrong"] == 0 and row["predicted_us"] is None for row in rows)
    assert document["machine"]["devices"]["names"] == {DEVICE.name: GPUS}
    with names["csv"].open() as file:
        assert [row["path"] for row in csv.DictReader(file)] == [row["path"] for row in rows]
    table = Selection.load(names["tune"])
    assert {(rule.memory, rule.path) for rule in table.rules} == {("cuda", path) for path in POSSIBLE}
    nodes = rows[0]["nodes"]
    assert table.choose(WORLD.size, nodes, "float32", 8) is None, "host buffers are none of its business"
    assert table.choose(WORLD.size, nodes, "float32", 8, "cuda", STAGED).algorithm == "ring"
    if WORLD.rank == 0:
        assert f"# memory: cuda, {GPUS} x {DEVICE.name}" in text
        assert "in cuda memory, path staged" in text.replace("\n#   ", " "), "what auto takes, and why"
        assert ("note: path aware is skipped: " in text) == (not gpus.IS_AWARE)


def test_device_selection_table_applies_only_to_device_buffers(folder):
    asked = options(algorithms=("direct",), path=(STAGED,), tune=folder / "t.json", max_bytes=8)
    assert Sweep(WORLD, asked, DEVICE).run() == 0
    WORLD.Barrier()
    on_device = hpcdist.plan(WORLD, DEVICE.empty(2, "f4"), path=STAGED, selection=folder / "t.json")
    on_host = hpcdist.plan(WORLD, np.zeros(2, "f4"), selection=folder / "t.json")
    assert (on_device.path, on_device.algorithm) == (STAGED, "direct")
    assert "t.json selects it" in on_device.why
    assert "t.json has no rule" in on_host.why
    for plan in (on_device, on_host):
        plan.close()


def test_dtypes_that_mpi_lacks_are_measured_without_the_library(folder):
    asked = options(dtype=("bfloat16",), path=(STAGED, PEER), json=folder / "s.json", max_bytes=8)
    assert Sweep(WORLD, asked, DEVICE).run() == 0
    WORLD.Barrier()
    rows = json.loads((folder / "s.json").read_text())["results"]
    assert {row["algorithm"] for row in rows} == {"ring", SHARED}
    assert {row["wrong"] for row in rows} == {0}


def test_a_wrong_element_fails_the_sweep_and_its_path_is_named(monkeypatch, capsys):
    real = inputs.expected
    monkeypatch.setattr(inputs, "expected", lambda *arguments: real(*arguments) + 1)
    assert Sweep(WORLD, options(max_bytes=8, path=(PEER,)), DEVICE).run() == 1
    if WORLD.rank == 0:
        shown = capsys.readouterr()
        assert "FAILED" in shown.out
        assert "ring, 8 B float32 sum, in_place, path peer:" in shown.err


def test_shared_is_skipped_with_a_note_without_the_peer_path(capsys):
    assert Sweep(WORLD, options(path=(STAGED,), max_bytes=8), DEVICE).run() == 0
    if WORLD.rank == 0:
        assert "# note: shared is skipped: it requires the peer path" in capsys.readouterr().out


def test_all_algorithms_are_measured_on_a_device():
    with bench([*ALLREDUCE, SHARED], count=64, asked=(STAGED,)) as made:
        made.warm_up(SamplingBudget(samples=2, iterations=1), made.cases)
        assert {case.algorithm for case in made.cases} == set(ALLREDUCE)
        for _ in made.rounds(made.cases):
            pass
        assert all((made.seconds(case) > 0).all() for case in made.cases)


# --- the GPU benchmark ---


def test_wrong_element_fails_the_benchmark_on_all_ranks(monkeypatch):
    real = inputs.expected
    monkeypatch.setattr(inputs, "expected", lambda *arguments: real(*arguments) + 1)
    monkeypatch.setattr(benchmark, "ALGORITHMS", ())
    with pytest.raises(AgreedError, match=f"{LIBRARY}, 64 B float32 sum, path staged: "):
        list(benchmark.rows(WORLD, DEVICE, [64], 1, 0))


def test_wrong_result_fails_the_benchmark_of_the_kernels(monkeypatch):
    monkeypatch.setattr(kernels, "combine_at", lambda *_, on: None)
    with pytest.raises(AgreedError, match="sum of 2, float64, 64 B: the result is wrong"):
        list(kernels.rows(WORLD, DEVICE, [64], 1))
