"""Multi-rank checkpoint store: atomic background saves that write each byte once and restore on any world size."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI
from support.checkpoint_files import same

from hpcdist.checkpoint import DamagedCheckpoint, Store, committed, inspect, newest, part, read, saving
from hpcdist.checkpoint.writer import claim
from hpcdist.errors import AgreedError

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
OPTIONS: list[dict[str, Any]] = [{}, {"writers": COMM.size}, {"layout": "single"}, {"compression": "gzip"}]


def arrays(step: int) -> dict[str, np.ndarray]:
    return {
        "parameters": np.random.default_rng(step).normal(size=5003).astype(np.float32),
        "optimizer/velocity": np.arange(777.0).reshape(111, 7) * step,
        "few": np.arange(2, dtype=np.int64) + step,
        "scalar": np.array(step / 3),
        "empty": np.empty((0, 3), np.float16),
    }


def restored(store: Store, path: Path) -> dict[str, np.ndarray]:
    into = {name: np.full_like(values, 1) for name, values in arrays(1).items()}
    store.restore(inspect(path), into)
    return into


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 2, 5, 8)
@pytest.mark.parametrize(
    "options", [{}, {"writers": COMM.size}, {"layout": "single"}, {"compression": "gzip"}], ids=str
)
@pytest.mark.parametrize("background", [True, False])
def test_saved_state_is_restored(shared: Path, options: dict[str, Any], background: bool) -> None:
    with Store(COMM, shared, keep=2, background=background, **options) as store:
        for step in (1, 2, 3):
            store.save(step, arrays(step), {"step": step})
        store.wait()
        assert [path.name for path in committed(shared)] == ["step-00000002", "step-00000003"]
        for path in committed(shared):
            step = inspect(path).step
            assert inspect(path).metadata == {"step": step}
            assert same(restored(store, path), arrays(step))
            assert same(read(inspect(path)), arrays(step))
        checkpoint, damaged = store.newest()
        assert checkpoint
        assert (checkpoint.step, damaged) == (3, [])


def test_foreground_save_takes_no_snapshot_and_accepts_any_memory_layout(shared: Path) -> None:
    state = {"turned": np.arange(600.0).reshape(20, 30).T, "every second": np.arange(40)[::2], "scalar": np.array(1.5)}
    with Store(COMM, shared, writers=COMM.size, background=False) as store:
        store.save(1, state, {})
        assert store._snapshot.memory == {}
        assert same(read(inspect(committed(shared)[0])), state)


def test_interrupted_wait_keeps_the_save(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(self: saving.BackgroundSave) -> None:
        raise KeyboardInterrupt

    with Store(COMM, shared) as store:
        store.save(1, arrays(1), {})
        monkeypatch.setattr(saving.BackgroundSave, "wait_written", interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.wait()
        monkeypatch.undo()
        assert store.wait() == shared / "step-00000001"


@pytest.mark.parametrize(("background", "step"), [(True, 1), (False, 1), (False, 2)])
def test_interrupted_save_is_not_committed_and_the_next_save_succeeds(
    shared: Path, monkeypatch: pytest.MonkeyPatch, background: bool, step: int
) -> None:
    """Simulate a slow disk: writing starts after the caller was interrupted, changed its arrays and saved again."""
    again, ended = threading.Event(), threading.Event()
    run, wait_written = saving.BackgroundSave._run, saving.BackgroundSave.wait_written
    savings: list[saving.BackgroundSave] = []

    def run_late(self: saving.BackgroundSave) -> None:
        savings.append(self)
        mine, other = (ended, again) if self is savings[0] else (again, ended)
        if mine is again:
            again.set()
        assert other.wait(10)
        run(self)
        mine.set()

    def interrupt(self: saving.BackgroundSave) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(saving.BackgroundSave, "_run", run_late)
    monkeypatch.setattr(saving.BackgroundSave, "wait_written", interrupt)
    state = arrays(1)
    with Store(COMM, shared, writers=COMM.size, background=background) as store:
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - a background save is interrupted in wait()
            store.save(1, state, {})
            store.wait()
        monkeypatch.setattr(saving.BackgroundSave, "wait_written", wait_written)
        for name, values in arrays(2).items():
            state[name][...] = values
        store.save(step, state, {})
        store.wait()
        assert [path.name for path in shared.glob("step-*")] == [f"step-{step:08d}"]
        assert same(restored(store, committed(shared)[0]), arrays(2))


def test_every_writer_has_its_own_file(shared: Path) -> None:
    with Store(COMM, shared, writers=COMM.size) as store:
        store.save(1, arrays(1), {})
        path = store.wait()
    assert path
    pieces = [piece for entry in inspect(path).manifest.arrays.values() for piece in entry.pieces]
    assert len({piece.file for piece in pieces}) == COMM.size
    assert len(list(path.glob("*.json"))) == 1  # the marker files were removed


@pytest.mark.extra_ranks(1, 2, 5, 8)
@pytest.mark.parametrize("piece", [64, 1000])
def test_checkpoint_is_restored_on_a_different_world_size(
    shared: Path, monkeypatch: pytest.MonkeyPatch, piece: int
) -> None:
    monkeypatch.setattr(part.layout, "PIECE", piece)
    sizes = sorted({1, 2, COMM.size - 1, COMM.size} & set(range(1, COMM.size + 1)))
    for size in sizes:
        some = COMM.Split(int(COMM.rank < size))
        if COMM.rank < size:
            with Store(some, shared / str(size), writers=size) as store:
                store.save(size, arrays(size), {})
        some.Free()
    COMM.Barrier()
    for size in sizes:
        path = committed(shared / str(size))[0]
        some = COMM.Split(int(COMM.rank < size))
        for comm in (COMM, some):
            with Store(comm, shared / comm.bcast(f"reader-{COMM.rank}-{size}-{comm.size}")) as store:
                assert same(restored(store, path), arrays(size))
        some.Free()


@pytest.fixture
def writes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Hold each write of this rank until the store waits for it. Return the list of their begins and ends."""
    events: list[str] = []
    awaited = threading.Semaphore(0)
    write_part, wait_written = part.write_part, saving.BackgroundSave.wait_written

    def write_late(*arguments: Any) -> part.WriterResult:
        events.append("begin")
        assert awaited.acquire(timeout=30)
        result = write_part(*arguments)
        events.append("end")
        return result

    def release_and_wait(save: saving.BackgroundSave) -> None:
        awaited.release()
        wait_written(save)

    monkeypatch.setattr(saving, "write_part", write_late)
    monkeypatch.setattr(saving.BackgroundSave, "wait_written", release_and_wait)
    return events


@pytest.mark.usefixtures("writes")
def test_arrays_can_be_modified_as_soon_as_save_returns(shared: Path) -> None:
    state = arrays(1)
    with Store(COMM, shared, writers=COMM.size) as store:
        store.save(1, state, {})
        assert committed(shared) == []
        for values in state.values():
            values.fill(99)
        store.wait()
        assert same(read(inspect(committed(shared)[0])), arrays(1))


def test_save_waits_for_the_previous_save(shared: Path, writes: list[str]) -> None:
    with Store(COMM, shared, keep=9, writers=COMM.size) as store:
        for step in range(1, 6):
            store.save(step, arrays(step), {})
    assert [inspect(path).step for path in committed(shared)] == [1, 2, 3, 4, 5]
    assert writes == ["begin", "end"] * 5


@pytest.mark.extra_ranks(2, 5)
@pytest.mark.parametrize("victim", range(COMM.size))
def test_writer_failure_raises_on_all_ranks_and_preserves_the_last_checkpoint(
    shared: Path, monkeypatch: pytest.MonkeyPatch, victim: int
) -> None:
    with Store(COMM, shared, keep=1, writers=COMM.size) as store:
        store.save(1, arrays(1), {})
        store.wait()

        def fail(descriptor: int, raw: Any, offset: int) -> int:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        if COMM.rank == victim:
            monkeypatch.setattr(os, "pwrite", fail)
        store.save(2, arrays(2), {})
        with pytest.raises(AgreedError, match=rf"rank {victim}: .*No space left"):
            store.wait()
        monkeypatch.undo()
        COMM.Barrier()
        assert [path.name for path in shared.glob("step-*")] == ["step-00000001"]
        COMM.Barrier()
        store.save(2, arrays(2), {})
        store.wait()
        assert same(restored(store, committed(shared)[-1]), arrays(2))


def test_save_that_fails_to_start_on_one_rank_is_not_awaited(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_thread(*_: object) -> None:
        raise OSError(errno.EAGAIN, "there is no thread")

    with Store(COMM, shared, writers=COMM.size) as store:
        with monkeypatch.context() as patch:
            if COMM.rank == COMM.size - 1:
                patch.setattr(saving.BackgroundSave, "start", no_thread)
            with pytest.raises(AgreedError, match="there is no thread"):
                store.save(1, arrays(1), {})
        store.save(2, arrays(2), {})
    assert [path.name for path in committed(shared)] == ["step-00000002"]


def test_failed_flag_is_set_locally_before_the_next_collective_call(
    shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = threading.Event()

    def fail(*arguments: Any) -> part.WriterResult:
        failed.set()
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    if COMM.rank == COMM.size - 1:
        monkeypatch.setattr(saving, "write_part", fail)
    store = Store(COMM, shared, writers=COMM.size)
    store.save(1, arrays(1), {})
    if COMM.rank == COMM.size - 1:
        assert failed.wait(30)
        while not store.failed:
            pass
    with pytest.raises(AgreedError, match="Input/output error"):
        store.save(2, arrays(2), {})
    assert not store.failed
    store.close()


def test_directory_takeover_raises_on_all_ranks(shared: Path) -> None:
    store = Store(COMM, shared, writers=COMM.size)
    if COMM.rank == 0:
        claim(shared)
    COMM.Barrier()
    with pytest.raises(AgreedError, match="taken over by another run"):
        store.save(1, arrays(1), {})
    store.close()
    assert committed(shared) == []


def test_damage_found_by_one_rank_is_reported_on_all(shared: Path) -> None:
    with Store(COMM, shared, writers=COMM.size) as store:
        store.save(1, arrays(1), {})
        path = store.wait()
        assert path
        lost = inspect(path).manifest.arrays["parameters"].pieces[-1].file
        checkpoint = inspect(path)
        COMM.Barrier()
        if COMM.rank == 0:
            (path / lost).write_bytes(b"damaged")
        COMM.Barrier()
        with pytest.raises(DamagedCheckpoint, match="cannot be read"):
            store.restore(checkpoint, arrays(1))
        found, damaged = store.newest()
        assert found is None
        assert [error.path for error in damaged] == [path]
        COMM.Barrier()
        assert newest(shared) == (None, [])


def test_metadata_preserves_infinities_and_nan(shared: Path) -> None:
    with Store(COMM, shared) as store:
        store.save(1, arrays(1), {"best_loss": np.inf, "worst": [-np.inf, np.nan]})
        store.wait()
        found, damaged = store.newest()
    assert not damaged
    assert repr(found.metadata) == "{'best_loss': inf, 'worst': [-inf, nan]}"


@pytest.mark.parametrize("best", [np.ones(2), {1}], ids=str)
def test_non_json_metadata_is_rejected_on_all_ranks_before_writing(shared: Path, best: Any) -> None:
    with Store(COMM, shared) as store:
        with pytest.raises(AgreedError, match="the checkpoint metadata must be JSON-serializable"):
            store.save(1, arrays(1), {"best_loss": best})
        assert not [path for path in shared.iterdir() if "step" in path.name]
        store.save(2, arrays(2), {"best_loss": None})
        store.wait()
    assert [path.name for path in committed(shared)] == ["step-00000002"]


@pytest.mark.usefixtures("writes")
def test_metadata_is_copied_at_save_time(shared: Path) -> None:
    facts: dict[Any, Any] = {9: "nine", 10: "ten", "list": [1]}
    with Store(COMM, shared) as store:
        store.save(1, arrays(1), facts)
        facts["list"].append(2)
        path = store.wait()
        assert path
        assert inspect(path).metadata == {"9": "nine", "10": "ten", "list": [1]}
        with pytest.raises(AgreedError, match="not JSON serializable"):
            store.save(2, arrays(2), {"set": {1}})


def test_array_dtype_can_change_between_saves(shared: Path) -> None:
    with Store(COMM, shared) as store:
        store.save(1, {"x": np.zeros(1000, np.float32)}, {})
        store.save(2, {"x": np.zeros(1000, np.int32)}, {})
        path = store.wait()
        assert path
        into = {"x": np.ones(1000, np.int32)}
        store.restore(inspect(path), into)
        assert not into["x"].any()


def test_read_error_on_one_node_does_not_mark_the_checkpoint_damaged(
    shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Store(COMM, shared) as store:
        store.save(1, arrays(1), {})
        path = store.wait()
        assert path
        damaged = DamagedCheckpoint(path, "cannot be read there")
        with pytest.raises(AgreedError, match="intact on rank 0"):
            store.put_aside(damaged)
        assert committed(shared) == [path]


def test_ranks_must_restore_the_same_arrays(shared: Path) -> None:
    with Store(COMM, shared) as store:
        store.save(1, arrays(1), {})
        path = store.wait()
        assert path
        into = arrays(2)
        if COMM.rank == COMM.size - 1 > 0:
            del into["few"]
        backwards = dict(reversed(into.items())) if COMM.rank % 2 else into
        if COMM.size > 1:
            with pytest.raises(AgreedError, match="the names of the arrays to read must be the same on all ranks"):
                store.restore(inspect(path), backwards)
        full = arrays(2)
        store.restore(inspect(path), dict(reversed(full.items())) if COMM.rank % 2 else full)
        assert same(full, arrays(1))
        full["few"].flags.writeable = False
        with pytest.raises(AgreedError, match="few cannot be read into"):
            store.restore(inspect(path), full)


def test_store_options_must_match_on_all_ranks(shared: Path) -> None:
    if COMM.size > 1:
        with pytest.raises(AgreedError, match=r"the Store's directory, .* must be the same on all ranks"):
            Store(COMM, shared, background=COMM.rank == 0)


def test_ranks_must_save_the_same_arrays(shared: Path) -> None:
    with Store(COMM, shared) as store:
        state = arrays(1)
        if COMM.rank == COMM.size - 1 > 0:
            state["parameters"] = state["parameters"][1:]
            with pytest.raises(AgreedError, match=f"the step and .* rank {COMM.size - 1} differs"):
                store.save(1, state, {})
        elif COMM.size > 1:
            with pytest.raises(AgreedError, match=f"the step and .* rank {COMM.size - 1} differs"):
                store.save(1, state, {})
        store.save(1, arrays(1), {})


def test_mismatched_missing_and_unsupported_arrays_are_rejected(shared: Path) -> None:
    with Store(COMM, shared) as store:
        store.save(1, arrays(1), {})
        path = store.wait()
        assert path
        with pytest.raises(AgreedError, match="parameters is <f4"):
            store.restore(inspect(path), {"parameters": np.zeros(3)})
        with pytest.raises(AgreedError, match=r"there is no array other in .*; available arrays: parameters,"):
            store.restore(inspect(path), {"other": np.zeros(3)})
        with pytest.raises(AgreedError, match="bfloat16, which HDF5 does not support"):
            store.save(2, {"half": np.zeros(3, ml_dtypes.bfloat16)}, {})


WRONG: list[tuple[dict[str, Any], str]] = [
    ({"keep": 0}, "at least 1, got 0"),
    ({"layout": "other"}, "choose from shards, single, collective"),
    ({"writers": COMM.size + 1}, f"world size .{COMM.size}., got {COMM.size + 1}"),
    ({"compression": "lzma"}, "choose from none, gzip"),
]


@pytest.mark.parametrize(("options", "why"), WRONG, ids=str)
def test_invalid_store_arguments_are_rejected(shared: Path, options: dict[str, Any], why: str) -> None:
    with pytest.raises(AgreedError, match=why):
        Store(COMM, shared, **options)


def test_store_records_the_size_and_duration_of_the_last_save(shared: Path) -> None:
    with Store(COMM, shared) as store:
        assert store.last is None
        store.save(1, arrays(1), {})
        store.wait()
        assert store.last
        assert store.last.nbytes == sum(values.nbytes for values in arrays(1).values())
        assert store.last.blocking > 0
        assert store.last.total > 0


def test_commit_does_not_wait_for_markers_that_the_file_system_hides(shared, monkeypatch):
    monkeypatch.setattr(saving, "write_text", lambda *_, **__: None)
    with Store(COMM, shared, writers=COMM.size) as store:
        store.save(1, arrays(1), {})
        assert same(restored(store, store.wait()), arrays(1))


def test_only_rank_0_looks_up_a_directory_that_is_still_missing(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    missed = []

    def recording(function: Any) -> Any:
        def look_up(path: Any, **options: Any) -> os.stat_result:
            try:
                return function(path, **options)
            except FileNotFoundError:
                missed.append(str(path))
                raise

        return look_up

    for name in ("stat", "lstat"):
        monkeypatch.setattr(os, name, recording(getattr(os, name)))
    Store(COMM, shared / "new").close()
    assert (str(shared / "new") in missed) == (COMM.rank == 0)
