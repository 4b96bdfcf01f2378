"""`hpcdist.wrap`: which calls run on hpcdist by default, and when communicators share an engine."""

import json
import sys

import numpy as np
import pytest
from dropin_support import CALLS, IN_PLACE, LAST, RANK, ROOT, SIZE, N, always, assert_same_as_library, by_speed, paths
from mpi4py import MPI

import hpcdist
from hpcdist.dropin import engine, survey
from hpcdist.dropin.communicator import Policy
from hpcdist.dropin.report import FASTER, NOT_COVERED, SERVED

__all__ = ["always", "by_speed", "paths"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)


def functions_entered(call):
    events = []
    sys.setprofile(lambda frame, event, _: events.append(event))
    call()
    sys.setprofile(None)
    return events.count("call") - 1


@pytest.mark.compiled
def test_default_routing_depends_on_the_size_but_not_on_how_a_rank_specifies_it(by_speed, paths):
    def reduce(count):
        return lambda c, x, y: c.Reduce(x[:count] if RANK else [x, count], y[:count])

    for count, path in ((1 << 14, FASTER), (1 + (1 << 14), SERVED)) * 2:
        assert_same_as_library(by_speed, reduce(count), 1 << 15)
        assert paths.pop() == path
    assert_same_as_library(by_speed, CALLS["Allreduce"])
    assert_same_as_library(by_speed, CALLS["Gatherv"])
    assert paths == [SERVED, FASTER]


def test_default_routing_leaves_everything_to_the_library_if_one_rank_has_no_compiled_code(comm, paths, monkeypatch):
    if ROOT:
        monkeypatch.setenv("HPCDIST_COMPILED", "0")
    by_speed = Policy(always=False).wrap(comm)
    assert_same_as_library(by_speed, CALLS["Allreduce"], 1 << 18)
    assert paths == [FASTER]


def test_small_bcast_does_not_synchronize_by_default(by_speed):
    """The root sends a message only after its Bcast, and the receiver enters the Bcast only after that message."""
    by_speed.Allreduce(IN_PLACE, np.zeros(1))
    value = np.full(1, RANK + 7)
    if RANK == LAST:
        by_speed.recv(source=0)
    by_speed.Bcast(value)
    if RANK == 0:
        by_speed.send(None, LAST)
    assert value[0] == 7


@pytest.mark.compiled
def test_maximum_of_floats_treats_nan_as_the_library_does(by_speed, paths):
    def largest(c, x, y):
        x[RANK::SIZE] = np.nan
        c.Allreduce(x, y, MPI.MAX)

    assert_same_as_library(by_speed, largest, dtype="f8")
    assert paths == [NOT_COVERED]


@pytest.mark.compiled
def test_common_spellings_run_no_python_code(comm):
    class Mesh(np.ndarray):
        pass

    wrapped, double = hpcdist.wrap(comm), MPI.DOUBLE
    x, y, whole, flag, wide = np.zeros(4), np.zeros(4), np.zeros(4 * SIZE), np.zeros(1, bool), np.zeros(1, "g")
    pair, meshes, views = double.Create_contiguous(2).Commit(), (x.view(Mesh), y.view(Mesh)), (x.data, y.data)
    calls = [
        lambda: wrapped.Allreduce([x, double], y),
        lambda: wrapped.Allreduce((x, 3, 1, "d"), [MPI.buffer(y), (3, 0), double], op=MPI.PROD),
        lambda: wrapped.Allreduce(*meshes),
        lambda: wrapped.Allreduce(*views),
        lambda: wrapped.Allreduce(IN_PLACE, flag, MPI.LOR),
        lambda: wrapped.Allreduce(IN_PLACE, wide),
        lambda: wrapped.Allgather(IN_PLACE, whole),
        lambda: wrapped.Allgather([x, pair] if ROOT else x, whole),
        lambda: wrapped.Alltoall(IN_PLACE, whole),
        lambda: wrapped.Reduce_scatter_block(IN_PLACE, whole),
        lambda: wrapped.Reduce(x, y),
        lambda: wrapped.Bcast([x, 2, pair], root=LAST),
        lambda: wrapped.Barrier(),
        lambda: wrapped.allreduce(1.5),
    ]
    counts = [[functions_entered(call) for _ in range(3)][-1] for call in calls]
    pair.Free()
    assert counts == [0] * len(calls)


@pytest.mark.compiled
@pytest.mark.parametrize("code", "?bBhHiIlLqQfdgFDG")
def test_no_dtype_or_operator_runs_python_code(comm, code):
    wrapped, kind = hpcdist.wrap(comm), np.dtype(code).kind
    names = ["SUM", "PROD"] * (kind != "b") + ["MAX", "MIN"] * (kind in "iuf")
    names += ["LAND", "LOR", "LXOR"] * (kind in "biu") + ["BAND", "BOR", "BXOR"] * (kind in "iu")
    wrapped.Allreduce(IN_PLACE, np.zeros(1, "l"))  # which has the width of long long
    x, y, wanted = (np.array([RANK, 2, 0]).astype(code) for _ in range(3))
    for name in names:
        op = getattr(MPI, name)
        counts = [functions_entered(lambda op=op: wrapped.Allreduce(x, y, op)) for _ in range(3)]
        comm.Allreduce(x, wanted, op)
        assert (name, counts[-1], y.tolist()) == (name, 0, wanted.tolist())


@pytest.mark.compiled
def test_communicators_of_the_same_ranks_share_one_engine_in_turn_and_give_the_same_bits(by_speed, paths):
    values, before = np.random.default_rng(RANK).normal(size=5000).astype("f4"), len(engine.ENGINES)
    sums = np.empty((3, 12, values.size), values.dtype)
    for rows in sums:
        duplicate = by_speed.Dup()
        for row in rows:
            duplicate.Allreduce(values, row)
        duplicate.Free()
    assert (sums == sums[0, 0]).all()
    assert (set(paths), len(engine.ENGINES)) == ({SERVED}, before + 1)


@pytest.mark.compiled
def test_engine_is_not_reused_while_one_rank_still_holds_its_communicator(by_speed, paths):
    first, second = by_speed.Dup(), by_speed.Dup()
    assert_same_as_library(first, CALLS["Allreduce"])
    if not ROOT:
        first.Free()
    assert_same_as_library(second, CALLS["Allreduce"])
    first.free()
    second.Free()
    assert_same_as_library(by_speed, CALLS["Allreduce"])
    assert paths == [SERVED] * 3


@pytest.mark.compiled
def test_process_that_has_discarded_many_engines_sets_up_only_for_large_calls(by_speed, paths, monkeypatch):
    monkeypatch.setattr(survey.IDLE, "discarded", survey.MAX_DISCARDED * ROOT)
    for count in (N, 1 << 19, N):
        assert_same_as_library(by_speed, CALLS["Allreduce"], count)
    assert paths == [FASTER, SERVED, FASTER]


@pytest.mark.compiled
def test_selection_table_of_rank_0_routes_the_calls(by_speed, paths, monkeypatch, tmp_path):
    def rule(collective, *brackets):
        choose = [{"max_bytes": limit, "algorithm": algorithm} for limit, algorithm in brackets]
        return {"collective": collective, "size": SIZE, "nodes": 1, "dtype": "float32", "choose": choose}

    rules = [rule("allreduce", (64, "ring"), (4096, "mpi"), (None, "ring"))]
    rules += [rule(collective, (None, "direct")) for collective in ("bcast", "reduce")]
    (tmp_path / "table.json").write_text(json.dumps({"hpcdist_selection": 2, "rules": rules}))
    if RANK == 0:
        monkeypatch.setenv("HPCDIST_SELECTION", str(tmp_path / "table.json"))
    assert_same_as_library(by_speed, CALLS["Reduce"], dtype="f4")
    for count in (16, 17, 1024, 1025) * 2:
        assert_same_as_library(by_speed, CALLS["Allreduce"], count, "f4")
    assert_same_as_library(by_speed, CALLS["Bcast"])
    assert_same_as_library(by_speed, CALLS["Reduce"], dtype="f4")  # it keeps the bits of the first call
    assert paths == [FASTER, *[SERVED, FASTER, FASTER, SERVED] * 2, SERVED, FASTER]


def test_rank_that_serves_too_many_communicators_sends_all_to_the_library(always, paths, monkeypatch):
    monkeypatch.setattr(engine, "MAX_ENGINES", 0 if ROOT else 1000)
    for _ in range(2):
        assert_same_as_library(always, CALLS["Allreduce"])
    assert paths == [NOT_COVERED] * 2
