"""`allreduce` on lists and dicts of arrays, mpi4py's operators, and plans in `with` statements."""

import weakref

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.call import fusion
from hpcdist.collectives.call.blocking import MAX_FORMS, BlockingCalls, calls_of
from hpcdist.collectives.run.host.arguments import REFUSED

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1


@pytest.fixture(autouse=True)
def no_packings():
    """Drop what is known of earlier collections, because tests change the thresholds."""
    calls_of(COMM).by_form.clear()
    yield
    calls_of(COMM).by_form.clear()


@pytest.mark.parametrize("seed", range(6))
def test_generated_collections_match_the_library(seed, monkeypatch):
    monkeypatch.setattr(fusion, "UNPACKED_FROM", 400)
    monkeypatch.setattr(fusion, "PACK_BYTES", 600)
    shared, own = np.random.default_rng(seed), np.random.default_rng([seed, COMM.rank])
    op = [MPI.SUM, MPI.MAX, MPI.MIN][seed % 3]
    arrays = {}
    for number in range(30):
        values = own.integers(-99, 99, shared.integers(0, 9, shared.integers(0, 4)))
        values = np.array(values, shared.choice(["float32", "float64", "int32"]))
        arrays[f"a{number}"] = values.T if shared.random() < 0.3 else values
    expected = {name: np.array(values, order="C") for name, values in arrays.items()}
    for values in expected.values():
        COMM.Allreduce(MPI.IN_PLACE, values, op)
    out = [np.empty_like(values) for values in arrays.values()]
    assert hpcdist.allreduce(COMM, tuple(arrays.values()), op, out=out) is out
    reordered = dict(reversed(arrays.items())) if IS_LAST else arrays
    assert hpcdist.allreduce(COMM, reordered, op) is reordered
    for name, result in zip(arrays, out, strict=True):
        np.testing.assert_array_equal(result, expected[name], strict=True)
        np.testing.assert_array_equal(arrays[name], expected[name], strict=True)


def test_small_arrays_share_one_call_and_a_repeated_one_is_reduced_once(monkeypatch):
    calls, attempt = [], BlockingCalls.attempt
    monkeypatch.setattr(calls_of(COMM), "enter", lambda *_: REFUSED)
    monkeypatch.setattr(BlockingCalls, "attempt", lambda *given: calls.append(given[1].buffer.size) or attempt(*given))
    large, small = np.ones(1 << 17), [np.ones(10) for _ in range(50)]
    hpcdist.allreduce(COMM, [large, *small, large, small[0]])
    assert calls == [1 << 17, 500]
    assert large[0] == small[0][0] == COMM.size
    assert hpcdist.allreduce(COMM, []) == []


def test_a_known_form_is_not_validated_again_and_keeps_no_array(monkeypatch):
    def metrics():
        return {"loss": np.ones(1), "seen": np.full((), 2), "steps": 3}

    first = hpcdist.allreduce(COMM, metrics())
    if calls_of(COMM).executor.compiled:
        monkeypatch.setattr(fusion, "check_array", None)
    assert hpcdist.allreduce(COMM, metrics()) == {"loss": COMM.size, "seen": 2 * COMM.size, "steps": 3 * COMM.size}
    loss = weakref.ref(first.pop("loss"))
    assert loss() is None


def test_the_form_says_which_arrays_are_tied():
    for twin in "xyxy":
        arrays = {"x": np.ones(2), "y": np.full(2, 2.0)}
        hpcdist.allreduce(COMM, arrays | {"a": arrays[twin]})
        assert (arrays["x"][0], arrays["y"][0]) == (COMM.size, 2 * COMM.size)


@pytest.mark.mpi(min_size=2)
def test_ranks_that_tie_other_keys_are_refused():
    x, y = np.ones(2), np.full(2, 10.0)
    for last in (y, np.ones(2)):
        with pytest.raises(hpcdist.ArgumentError, match="'c' is the same array as 'a'"):
            hpcdist.allreduce(COMM, {"a": x, "b": y, "c": last if IS_LAST else x})
    assert (x[0], y[0]) == (1, 10)


def test_an_output_may_occur_twice_only_if_its_input_does():
    x, y, out = np.ones(2), np.full(2, 10.0), np.zeros(2)
    with pytest.raises(hpcdist.ArgumentError, match=r"out\[1\] is also out\[0\]"):
        hpcdist.allreduce(COMM, [x, y], out=[out, out if IS_LAST else np.zeros(2)])
    assert not out.any()
    hpcdist.allreduce(COMM, [x, x[:]], out=[out, out])
    assert (out == COMM.size).all()


def test_more_forms_than_are_kept_stay_right():
    for count in [*range(MAX_FORMS + 2)] * 2:
        assert hpcdist.allreduce(COMM, [np.ones(count), np.ones(1)])[0].sum() == count * COMM.size
    assert len(calls_of(COMM).by_form) <= MAX_FORMS


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"a": np.ones(2), "b": np.ones(4)}, r"'b' is float64\[3\]; rank \d: 'b' is float64\[4\]"),
        ({"a": np.ones(2), "c": np.ones(3)}, "'c' is float64"),
        ({"a": np.ones(2)}, "no more"),
        ({"a": np.ones(2), "b": 1.0}, "'b' is a scalar"),
        ({"a": np.ones(2), "b": "text"}, r"buffer\['b'\]"),
        ({"a": np.ones(2), "b": np.ones((3, 1))}, r"'b' is float64\[3, 1\]"),
        ({"a": np.ones(2), "b": np.ones(3, np.int64)}, "'b' is int64"),
        ({"a": np.ones(2), "b": np.ones(3, np.dtype(float).newbyteorder())}, "native byte order"),
        ({"a": np.ones(2), "b": np.ma.ones(3)}, "MaskedArray"),
        ({"a": np.ones(2), "b": np.frombuffer(bytes(24))}, "read-only"),
        (np.ones(5), "a list or dict of arrays, but not on all ranks"),
    ],
)
@pytest.mark.parametrize("is_known", [False, True])
def test_a_mismatch_raises_on_all_ranks_and_changes_nothing(wrong, message, is_known):
    if is_known:
        hpcdist.allreduce(COMM, {"a": np.ones(2), "b": np.ones(3)})
        hpcdist.allreduce(COMM, {"a": np.ones(2), "b": np.ones(4)})
        hpcdist.allreduce(COMM, [np.full(2, 0), np.ones(2)])
    arrays = {"a": np.ones(2), "b": np.ones(3)}
    with pytest.raises(hpcdist.ArgumentError, match=message):
        hpcdist.allreduce(COMM, wrong if IS_LAST else arrays)
    with pytest.raises(hpcdist.ArgumentError, match="not supported for float64"):
        hpcdist.allreduce(COMM, [integers := np.full(2, COMM.rank), np.ones(2)], "bor")
    assert (arrays["a"][0], integers[0]) == (1, COMM.rank)


@pytest.mark.parametrize("name", ["SUM", "PROD", "MAX", "MIN", "BAND", "BOR", "BXOR", "LAND", "LOR", "LXOR"])
def test_every_reduction_takes_mpi4pys_operators(name):
    op, values = getattr(MPI, name), np.arange(2 * COMM.size) + COMM.rank
    expected = hpcdist.allreduce(COMM, values.copy(), name.lower())
    assert (hpcdist.allreduce(COMM, values.copy(), op) == expected).all()
    assert (hpcdist.reduce_scatter(COMM, values.copy(), op) == expected[2 * COMM.rank :][:2]).all()
    assert (hpcdist.reduce(COMM, values.copy(), op) == (values if COMM.rank else expected)).all()
    with hpcdist.plan(COMM, values, op=op) as plan:
        plan()
    assert (values == expected).all()
    with pytest.raises(RuntimeError, match="closed"):
        plan()


@pytest.mark.parametrize(("op", "message"), [(MPI.MAXLOC, "choose from MPI.SUM"), (np.zeros(2), "as out=")])
def test_what_is_no_operator_gets_one_clear_message(op, message):
    with pytest.raises(hpcdist.ArgumentError, match=message) as raised:
        hpcdist.allreduce(COMM, np.ones(2), op)
    assert str(raised.value).count(message) == 1
