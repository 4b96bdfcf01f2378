"""What a save accepts, a restore returns: generated cases, and the rules of masked arrays that they do not reach."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import ArgumentError, Run
from hpcdist.checkpoint import PerRank, Store, committed, hdf5, inspect, read
from hpcdist.checkpoint.tool import convert, export

pytest.importorskip("hypothesis")
from support import state_laws as laws

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
scaled = pytest.mark.parametrize("scale", [1, pytest.param(50, marks=[pytest.mark.soak, pytest.mark.limit(1800)])])


@scaled
def test_a_store_returns_what_it_has_accepted(scale):
    laws.check_on_all_ranks(laws.store_law, laws.store_cases(), 30 * scale)


@scaled
def test_a_run_returns_what_it_has_accepted(scale):
    laws.check_on_all_ranks(laws.run_law, laws.run_cases(), 20 * scale)


@scaled
def test_an_optimizer_continues_from_its_saved_state(scale):
    laws.check_on_all_ranks(laws.optimizer_law, laws.optimizer_cases(), 6 * scale)


@scaled
def test_steps_and_metadata_are_returned_or_refused_by_name(scale):
    laws.check_on_all_ranks(laws.argument_law, laws.argument_cases(), 30 * scale)


@pytest.mark.parametrize("shape", [(), (7,)])
@pytest.mark.parametrize("dtype", laws.ONLY_IN_A_RUN)
@pytest.mark.parametrize("exists_at_first", [False, True])
def test_a_run_returns_a_masked_array_of_a_dtype_that_hdf5_lacks(shared, shape, dtype, exists_at_first):
    state = laws.Branch(dict, (("a", laws.Array(dtype, shape, kind="masked")),))
    laws.run_law((state, exists_at_first, False), shared)


@pytest.mark.mpi(min_size=2)
def test_a_per_rank_array_below_a_nul_is_refused_by_its_key(shared):
    refusal = r"a/a\\x00b' cannot be saved per rank, because HDF5 ends a name at a NUL"
    state = {"a": {"b": 3, "a\0b": PerRank(np.ones((), "f4"))}}
    with Store(COMM, shared / "store") as store, pytest.raises(ArgumentError, match=refusal):
        store.save(1, state)
    with pytest.raises(ArgumentError, match=refusal):
        Run(shared / "run", values=state)
    inner = laws.Branch(dict, (("b", laws.Plain(3)), ("a\0b", laws.Array("f4", (), holder="each"))))
    laws.store_law((laws.Branch(dict, (("a", inner),)), {}, False), shared / "law")


def test_a_masked_part_resumes_in_place_and_may_hide_nan(shared):
    def launch(batches):
        field = np.ma.array([1.0, 2.0, 3.0])
        run = Run(shared, field=field, values={"mean": np.ma.masked})
        for _ in run.epochs(batches):
            for _ in run.enumerate(range(1)):
                field[:] = np.nan
                field[:] = np.ma.masked
        return field, run.values.mean

    launch(1)
    field, mean = launch(1)
    assert field.mask.tolist() == [True] * 3
    assert mean.mask


def test_a_read_only_part_resumes(shared):
    steps = []
    for _ in range(2):
        run = Run(shared, table=np.broadcast_to(1.0, (3, 2)))
        steps += [number for number, _ in run.enumerate(range(2))]
    assert steps == [0, 1]


def test_a_destination_keeps_its_mask_if_none_is_stored(shared):
    into = {"field": np.ma.array([0.0, 0.0], mask=[True, False])}
    with Store(COMM, shared) as store:
        store.save(1, {"field": np.array([1.0, 2.0])})
        store.restore_newest(into)
    assert into["field"].tolist() == [None, 2.0]


def test_a_conversion_and_an_export_keep_the_mask(shared, tmp_path):
    with Store(COMM, shared) as store:
        store.save(1, {"field": np.ma.masked_values([1.0, -9.0], -9.0), "other": np.ones(2)})
    copy = convert.convert(inspect(committed(shared)[0]), tmp_path / "copy", 2, "gzip", False, lambda nbytes: None)
    export.export(inspect(copy), export.matching(inspect(copy), "field"), tmp_path / "field.npz", lambda nbytes: None)
    with np.load(tmp_path / "field.npz") as file:
        arrays = {name: values.tolist() for name, values in file.items()}
    assert arrays == {"field": [1, -9], "field.__mask__": [False, True], "field.__fill__": [-9, 0]}
    flat = {name: np.zeros_like(values) for name, values in read(inspect(copy)).items()}
    with Store(COMM, shared) as store:
        store.restore_newest(flat)
    assert {name: flat[name].tolist() for name in arrays} == arrays


@pytest.mark.skipif(np.lib.NumpyVersion(np.__version__) < "2.0.0", reason="needs more than 32 axes")
def test_too_many_axes_are_refused_by_name(shared):
    with Store(COMM, shared) as store, pytest.raises(RuntimeError, match="qubits cannot be saved"):
        store.save(1, {"qubits": np.ones((1,) * 33)})


def test_a_run_refuses_a_name_below_another_when_it_is_created(shared):
    with pytest.raises(ArgumentError, match="'w/kernel/Adam' cannot be saved below the array 'w/kernel'"):
        Run(shared, w={"kernel": np.ones(2), "kernel/Adam": np.ones(2)})


@pytest.mark.parametrize("compression", ["none", "gzip"])
def test_byte_swapped_arrays_survive_partial_chunks_and_incremental_saves(shared, monkeypatch, compression):
    monkeypatch.setattr(hdf5, "CHUNK", 16)
    state = {"frozen": np.arange(999, dtype=">f4"), "changing": np.zeros(7, ">f4")}
    with Store(COMM, shared, compression=compression) as store:
        for step in (1, 2):
            state["changing"] += 1
            store.save(step, state)
    assert [read(inspect(path))["changing"].tolist() for path in committed(shared)] == [[1] * 7, [2] * 7]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("masked_rank", "mask"), [(0, [False, False]), (0, [True, False]), (1, [False, False])])
def test_an_array_that_is_masked_on_one_rank_is_saved_as_on_rank_0(comm, shared, is_nested, masked_rank, mask):
    field = np.ma.array([1.0, 2.0], mask=mask) if comm.rank == masked_rank else np.array([1.0, 2.0])
    other = {"epoch": 3} if is_nested else {}
    into = {"first": np.zeros(1), "field": np.zeros(2), **other}
    with Store(comm, shared) as store:
        store.save(1, {"first": np.ones(1), "field": field, **other})
        store.wait()
        store.restore_newest(into)
    assert np.asarray(into["field"]).tolist() == [1, 2]
    assert np.ma.getmaskarray(into["field"]).tolist() == mask


@pytest.mark.parametrize("other", [{}, {"epoch": 3}], ids=["flat", "nested"])
def test_a_repeated_save_is_refused_if_it_would_lose_a_mask(comm, shared, other):
    with Store(comm, shared) as store:
        store.save(1, {"field": np.ones(2), **other})
    state = {"field": np.ma.array(np.zeros(2), mask=[True, False]), **other}
    with Store(comm, shared) as store:
        step = store.restore_newest(state).step
        with pytest.raises(ArgumentError, match="but not the mask of field; save them under a later step"):
            store.save(step, state)
        state["field"].mask = False
        store.save(step, state)
