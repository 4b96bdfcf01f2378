"""The readers of a restore get even, consecutive ranges of bytes, and all of these are verified."""

import random

import numpy as np
import pytest
from mpi4py import MPI
from support.train_folders import shared

from hpcdist.checkpoint import DamagedCheckpoint, Store, layout, partition, reader

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(partition, "LEAST_READ", 100)
    monkeypatch.setattr(partition, "ROUND", 1000)
    monkeypatch.setattr(layout, "PIECE", 7000)


@pytest.mark.parametrize("seed", range(6))
def test_each_rank_reads_its_own_range_of_generated_arrays(shared, monkeypatch, seed):
    rng = random.Random(seed)
    shapes = [(300, 3), *(rng.choice([(), (0, 2), (3, 0), (7,), (rng.randrange(400), 5)]) for _ in range(2 * seed))]
    numbers = iter(range(10**6))
    state = {
        str(key): np.fromiter(numbers, int, np.prod(shape, dtype=int)).reshape(shape)
        for key, shape in enumerate(shapes)
    }
    own = []
    read = reader.PieceReader.read_unverified
    monkeypatch.setattr(
        reader.PieceReader, "read_unverified", lambda *given: read(*given) or own.extend(given[-1].flat)
    )
    into = {name: np.full_like(array, -1) for name, array in state.items()}
    with Store(COMM, shared, writers=rng.randint(1, COMM.size), compression=rng.choice(["none", "gzip"])) as store:
        store.save(1, state)
        store.restore_newest(into)
    total = next(numbers)
    assert np.concatenate(COMM.allgather(own)).tolist() == [*range(total)]
    assert abs(len(own) - total / COMM.size) <= 6
    assert all(np.array_equal(into[name], state[name]) for name in state)


@pytest.mark.parametrize("from_end", [1, 3000, 5999])
def test_a_wrong_byte_is_found_in_any_readers_part_of_a_piece(shared, from_end):
    with Store(COMM, shared) as store:
        store.save(1, {"w": np.zeros(6000, np.uint8)})
        checkpoint, _ = store.newest()
        with (checkpoint.path / "state.h5").open("r+b") as file:
            file.seek(-from_end, 2)
            file.write(b"x")
        with pytest.raises(DamagedCheckpoint, match="checksum mismatch in rows 0 to 5999 of w"):
            store.restore(checkpoint, {"w": np.zeros(6000, np.uint8)})
