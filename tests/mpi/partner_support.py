"""Helpers that save and restore partner copies. Directories stand in for nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.checkpoint import layout
from hpcdist.checkpoint.partner import PartnerCopies, Recovery, placement
from hpcdist.mpi.collective_errors import on_root

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
KEY = "test"
FACTS = {"position": [1, 2.5, "three"]}

TOPOLOGIES: dict[str, Callable[[int], list[int]]] = {
    "a rank per node": lambda size: list(range(size)),
    "two ranks per node": lambda size: [rank // 2 for rank in range(size)],
    "cyclic": lambda size: [rank % 2 for rank in range(size)],
    "uneven": lambda size: [int(rank > 0) for rank in range(size)],
    "one node": lambda size: [0] * size,
}


def arrays(step: int) -> dict[str, NDArray]:
    random = np.random.default_rng(step)
    return {
        "weights": random.normal(size=(37, 5)).astype(np.float32),
        "columns": np.asfortranarray(random.normal(size=(6, 4))),
        "every second": random.integers(0, 1 << 60, 40)[::2],
        "scalar": np.array(step + 0.5),
        "empty": np.empty((0, 3), np.int64),
        "mask": random.integers(0, 2, 11).astype(bool),
    }


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the piece and segment sizes so that the small test arrays span several of each."""
    monkeypatch.setattr(layout, "PIECE", 64)
    monkeypatch.setattr(placement, "SEGMENT", 48)


def folder(shared: Path, node: int | str) -> Path:
    path = shared / f"node{node}"
    path.mkdir(exist_ok=True)
    return path


def begin(
    shared: Path,
    topology: Sequence[int],
    comm: MPI.Intracomm = COMM,
    names: Sequence[int | str] | None = None,
    **more: Any,
) -> PartnerCopies:
    """Create the partner copies of a run with this topology; `names` overrides the node names."""
    node = topology[comm.rank]
    return PartnerCopies(comm, KEY, folder(shared, names[node] if names else node), topology, **more)


def run(shared: Path, topology: Sequence[int], steps: Sequence[int], **more: Any) -> None:
    """Start a run, save at `steps`, and leave the copies behind as a killed job would."""
    started = begin(shared, topology, **more)
    for step in steps:
        started.save(step, arrays(step), FACTS)
    started.close()


def recovered(started: PartnerCopies, comm: MPI.Intracomm = COMM) -> int | None:
    """Restore the newest state, check it bitwise on all ranks, and return its step."""
    found = started.newest()
    if found:
        assert found.metadata == FACTS
        check_restored(started, found)
    steps = comm.allgather(found.step if found else None)
    assert len(set(steps)) == 1
    assert len({tuple(notes) for notes in comm.allgather(started.notes)}) == 1
    return steps[0]


def check_restored(started: PartnerCopies, found: Recovery) -> None:
    expected = arrays(found.step)
    into = {name: np.full(entry.shape, 1, entry.dtype) for name, entry in found.manifest.arrays.items()}
    started.restore(found, into)
    assert list(into) == list(expected)
    for name, values in into.items():
        assert (values.shape, values.dtype) == (expected[name].shape, expected[name].dtype)
        assert values.tobytes() == expected[name].tobytes(), name


def again(shared: Path, topology: Sequence[int], **more: Any) -> tuple[int | None, list[str]]:
    """Return the step that a new job recovers and the notes that it reports."""
    started = begin(shared, topology, **more)
    step = recovered(started, more.get("comm", COMM))
    started.close()
    return step, started.notes


def once(action: Callable[[], Any]) -> Any:
    """Run `action` on rank 0 and return its result on all ranks."""
    return on_root(COMM, action)


def generations(shared: Path) -> dict[str, list[str]]:
    """Return the names of the generations stored on each node."""
    return once(lambda: {node.name: sorted(path.name for path in node.glob("*/*/*")) for node in shared.glob("node*")})
