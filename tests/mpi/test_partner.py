"""Partner copies: each shard is kept in the memory of two nodes and is restored on any layout or reported missing.

Directories stand in for nodes, and the topology assigns ranks to them. tests/cluster uses real hosts.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.checkpoint import layout
from hpcdist.checkpoint.partner import PartnerCopies, Recovery, contents, copies, memory, placement, recovery
from hpcdist.checkpoint.partner.placement import members, partners
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.mpi.collective_errors import on_root

pytestmark = pytest.mark.mpi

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


def copies_of(shared: Path, share: int, step: int = 5) -> list[Path]:
    """Return the paths of both copies of a shard, the owner's first."""
    found = shared.glob(f"node*/*/{KEY}/step-{step:08d}.*/share-{share:04d}-*")
    return sorted(found, key=lambda path: path.suffix)


# --- save and restore ---


@pytest.mark.every_size
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_saved_state_is_restored(shared: Path, name: str) -> None:
    topology = TOPOLOGIES[name](SIZE)
    run(shared, topology, [5])
    assert again(shared, topology) == (5, [])


def test_topology_is_detected_by_default(shared: Path) -> None:
    started = PartnerCopies(COMM, KEY, shared)
    assert recovered(started) is None
    started.save(5, arrays(5), FACTS)
    assert recovered(started) == 5
    assert started.note == (copies.ALONE if SIZE == 1 else copies.ONE_NODE)
    started.close()


@pytest.mark.every_size
def test_each_shard_is_stored_twice_unless_there_is_one_rank(shared: Path) -> None:
    run(shared, TOPOLOGIES["two ranks per node"](SIZE), [5])
    for share in range(SIZE):
        found = copies_of(shared, share)
        assert len({path.read_bytes() for path in found}) == 1
        assert len({path.parts[-5:][0] for path in found}) == len(found) == (1 if SIZE == 1 else 2) or SIZE == 2
    assert sum(copies_of(shared, share)[0].stat().st_size for share in range(SIZE)) == sum(
        values.nbytes for values in arrays(5).values()
    )


def test_only_the_newest_state_is_kept(shared: Path) -> None:
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    run(shared, topology, [1, 2, 5], token="mine")
    assert all(names == ["step-00000005.mine"] for names in generations(shared).values())


@pytest.mark.every_size
def test_restore_with_a_different_world_size_on_the_same_nodes(shared: Path) -> None:
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    nodes = len(set(topology))
    fewer = COMM.Split(0 if nodes > RANK else MPI.UNDEFINED)
    run(shared, topology, [5])
    if fewer != MPI.COMM_NULL:
        assert again(shared, range(nodes), comm=fewer) == (5, [])
        run(shared, range(nodes), [6], comm=fewer)
        fewer.Free()
    assert again(shared, topology) == (6, [])


@pytest.mark.every_size
def test_restore_with_a_different_rank_placement(shared: Path) -> None:
    run(shared, TOPOLOGIES["cyclic"](SIZE), [5])
    placed = TOPOLOGIES["uneven"](SIZE)[::-1]
    assert again(shared, [1 - node for node in placed] if SIZE > 1 else [0]) == (5, [])


def test_restarted_run_saves_again_and_removes_old_generations(shared: Path) -> None:
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    run(shared, topology, [1, 2])
    started = begin(shared, topology)
    assert recovered(started) == 2
    started.save(2, arrays(2), FACTS)  # re-create both copies
    started.save(4, arrays(4), FACTS)
    assert recovered(started) == 4
    assert all(len(names) == 1 for names in generations(shared).values())
    started.close()


def test_no_file_is_read_twice(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    run(shared, topology, [5])
    seen: list[Path] = []

    def counted(path: Path, *arguments: Any) -> None:
        seen.append(path)
        contents.read(path, *arguments)

    monkeypatch.setattr(recovery, "read", counted)
    started = begin(shared, topology)
    found = started.newest()
    looked = Counter(path for each in COMM.allgather(seen) for path in each)
    assert len(looked) == (1 if SIZE == 1 else 2 * SIZE)
    assert set(looked.values()) == {1}
    seen.clear()
    assert found
    check_restored(started, found)
    read = Counter(path.name.removesuffix(".copy") for each in COMM.allgather(seen) for path in each)
    assert read == {f"share-{share:04d}-of-{SIZE:04d}": 1 for share in range(SIZE)}
    assert max(COMM.allgather(len(seen))) == 1  # each rank reads one shard
    started.close()


def test_restore_accepts_a_subset_of_the_arrays(shared: Path) -> None:
    run(shared, [0] * SIZE, [5])
    started = begin(shared, [0] * SIZE)
    found = started.newest()
    assert found
    into = {"columns": np.zeros((6, 4))}
    started.restore(found, into)
    np.testing.assert_array_equal(into["columns"], arrays(5)["columns"])
    started.close()


# --- node loss ---


@pytest.mark.every_size
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_any_single_node_can_be_replaced_by_a_spare(shared: Path, name: str) -> None:
    topology = TOPOLOGIES[name](SIZE)
    nodes = sorted(set(topology))
    if len(nodes) == 1:
        pytest.skip("there is one node")
    run(shared, topology, [5])
    for lost in nodes:
        assert again(shared, topology, names=[f"spare{lost}" if node == lost else node for node in nodes]) == (5, [])


@pytest.mark.every_size
@pytest.mark.skipif(SIZE < 3, reason="two nodes are to be lost, and one left")
@pytest.mark.parametrize("name", ["a rank per node", "two ranks per node"])
def test_missing_shards_are_reported_when_two_nodes_are_lost(shared: Path, name: str) -> None:
    topology = TOPOLOGIES[name](SIZE)
    nodes = members(topology)
    if len(nodes) < 3:
        pytest.skip("there are two nodes")
    run(shared, topology, [5], token="mine")
    partner = partners(topology)
    fatal = 0
    for lost in itertools.combinations(range(len(nodes)), 2):
        gone = [rank for rank in range(SIZE) if topology[rank] in lost and topology[partner[rank]] in lost]
        names = [f"spare{node}" if node in lost else node for node in range(len(nodes))]
        step, notes = again(shared, topology, names=names)
        assert step == (None if gone else 5)
        assert len(notes) == bool(gone)
        assert all(f"share-{rank:04d}-of-{SIZE:04d}, stored by rank" in notes[0] for rank in gone[:4])
        fatal += bool(gone)
    assert fatal == (len(nodes) // 2 if len(nodes) % 2 == 0 else len(nodes))


# --- damage ---


def flip(path: Path) -> None:
    raw = bytearray(path.read_bytes())
    raw[len(raw) // 2] ^= 1
    path.write_bytes(raw)


DAMAGES: dict[str, tuple[Callable[[Path], Any], str]] = {
    "torn": (lambda path: os.truncate(path, path.stat().st_size - 1), "bytes, .* were written"),
    "emptied": (lambda path: os.truncate(path, 0), "the file has 0 bytes"),
    "a bit flipped": (flip, "checksum mismatch"),
    "lost": (lambda path: path.unlink(), ""),
    "a directory": (lambda path: (path.unlink(), path.mkdir()), "the file has|Is a directory"),
}


@pytest.mark.every_size
@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_copy_is_reported_and_the_other_is_used(shared: Path, damage: str) -> None:
    harm, why = DAMAGES[damage]
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    run(shared, topology, [5])
    both = once(lambda: copies_of(shared, 0))
    for number, path in enumerate(both):
        once(lambda path=path: shutil.copy(path, shared / "whole"))
        once(lambda path=path: harm(path))
        step, notes = again(shared, topology)
        assert step == (5 if SIZE > 1 else None)
        if why:
            assert re.search(why, notes[0])
            assert str(path) in notes[0]
        if number == 0 and SIZE > 1:
            once(lambda path=path: (path.rmdir() if path.is_dir() else None, shutil.copy(shared / "whole", path)))


@pytest.mark.parametrize("damage", DAMAGES)
def test_state_is_unusable_when_both_copies_of_a_shard_are_damaged(shared: Path, damage: str) -> None:
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    run(shared, topology, [5])
    once(lambda: [DAMAGES[damage][0](path) for path in copies_of(shared, SIZE - 1)])
    step, notes = again(shared, topology)
    assert step is None
    assert f"1 of {SIZE} shards: share-{SIZE - 1:04d}-of-{SIZE:04d}, stored by rank" in notes[-1]
    assert f"rank {SIZE - 1} on {MPI.Get_processor_name()}" in notes[-1]


MANIFEST_DAMAGES: dict[str, Callable[[Path], Any]] = {
    "lost": lambda path: path.unlink(),
    "cut": lambda path: os.truncate(path, 100),
    "facts edited": lambda path: path.write_text(path.read_text().replace("three", "threw")),
    "not text": lambda path: path.write_bytes(b"\xff\xfe"),
}


@pytest.mark.parametrize("damage", MANIFEST_DAMAGES)
def test_damaged_manifest_falls_back_to_that_of_another_node(shared: Path, damage: str) -> None:
    topology = TOPOLOGIES["uneven"](SIZE)
    run(shared, topology, [5])
    paths = once(lambda: sorted(shared.glob(f"node*/*/{KEY}/*/manifest.json")))
    for number, path in enumerate(paths):
        once(lambda path=path: MANIFEST_DAMAGES[damage](path))
        step, notes = again(shared, topology)
        assert step == (5 if number + 1 < len(paths) else None)
        assert str(path.parent) in "".join(notes)


def test_manifest_in_the_wrong_directory_is_rejected(shared: Path) -> None:
    run(shared, [0] * SIZE, [5], token="mine")
    once(lambda: [path.rename(path.with_name("step-00000009.mine")) for path in shared.glob(f"node*/*/{KEY}/step-*")])
    step, notes = again(shared, [0] * SIZE)
    assert step is None
    assert "belongs to step-00000005.mine" in notes[0]


def test_damage_between_lookup_and_restore_raises_on_all_ranks(shared: Path) -> None:
    run(shared, [0] * SIZE, [5])
    started = begin(shared, [0] * SIZE)
    found = started.newest()
    assert found
    once(lambda: [flip(path) for path in copies_of(shared, 0)])
    with pytest.raises(AgreedError, match=r"share-0000.*checksum mismatch"):
        check_restored(started, found)
    started.close()


def test_incomplete_state_is_skipped(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a job that is killed after only some nodes have committed, followed by the loss of one of them."""
    topology = TOPOLOGIES["a rank per node"](SIZE)
    run(shared, topology, [5], token="first")
    once(lambda: [shutil.copytree(path, shared / "kept" / path.parts[-4]) for path in shared.glob(f"node*/*/{KEY}/*")])
    run(shared, topology, [6], token="second")
    for node in range(SIZE):
        mine = folder(shared, node) / f"hpcdist-{os.getuid()}" / KEY
        once(
            lambda mine=mine, node=node: shutil.copytree(shared / "kept" / f"node{node}", mine / "step-00000005.first")
        )
    assert again(shared, topology) == (6, [])
    once(lambda: [path.unlink() for path in copies_of(shared, SIZE - 1, 6)])
    step, notes = again(shared, topology)
    assert step == 5
    assert "step 6 (run second) cannot be used" in notes[0]

    there: list[set[str]] = []

    def check_room(self: memory.NodeMemory, needed: int) -> None:
        there.append(self.names())

    monkeypatch.setattr(memory.NodeMemory, "_check_free_space", check_room)
    started = begin(shared, topology)
    assert recovered(started) == 5
    started.save(7, arrays(7), FACTS)
    assert there == [{"step-00000005.first"}]  # unusable states are removed before the save, the rest after it
    assert recovered(started) == 7
    assert all(len(names) == 1 for names in generations(shared).values())
    started.close()


# --- failures during a save ---


def assert_kept(shared: Path, topology: Sequence[int], step: int) -> None:
    """Assert that `step` can be restored and that no temporary directory remains."""
    assert again(shared, topology)[0] == step
    assert not any(name.endswith(".tmp") for names in generations(shared).values() for name in names)


@pytest.fixture
def little() -> Iterator[Path]:
    """Mount a 512 KiB tmpfs."""
    path = Path(COMM.bcast(tempfile.mkdtemp() if RANK == 0 else None))
    problem = COMM.bcast(_mount(path) if RANK == 0 else None)
    if problem:
        pytest.skip(problem)
    yield path
    COMM.Barrier()
    if RANK == 0:
        subprocess.run(["umount", str(path)], check=True)
        path.rmdir()


def _mount(path: Path) -> str | None:
    if os.geteuid() != 0 or not shutil.which("mount"):
        return "only root can make a small disk"
    done = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "none", str(path)], capture_output=True)
    return f"cannot mount here: {done.stderr.decode()}" if done.returncode else None


LARGE = {"large": np.arange(1 << 16, dtype=np.float64)}  # 512 KiB


def test_insufficient_space_error_reports_the_sizes(little: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placement, "SEGMENT", 1 << 20)
    monkeypatch.setattr(layout, "PIECE", 1 << 20)
    started = PartnerCopies(COMM, KEY, little)
    started.save(1, arrays(1), FACTS)
    needed = "512 KiB" if SIZE == 1 else r"1(\.0\d*)? MiB"
    with pytest.raises(AgreedError, match=rf"need {needed} on this node.*only \d+ KiB are free of 512 KiB in {little}"):
        started.save(2, LARGE, {})
    assert recovered(started) == 1
    started.save(3, arrays(3), FACTS)
    assert recovered(started) == 3
    started.close()


def test_running_out_of_space_during_a_save_preserves_the_previous_state(
    little: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory.NodeMemory, "_check_free_space", lambda self, needed: None)
    started = PartnerCopies(COMM, KEY, little)
    started.save(1, arrays(1), FACTS)
    with pytest.raises(AgreedError, match=r"No space left on device; cannot allocate .* earlier copies are unaffected"):
        started.save(2, LARGE, {})
    assert recovered(started) == 1
    assert not list(little.rglob("*.tmp"))
    started.save(2, arrays(2), FACTS)
    assert recovered(started) == 2
    started.close()


@pytest.mark.skipif(SIZE == 1, reason="nothing is sent")
def test_shard_corrupted_in_transfer_is_not_committed(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    topology = TOPOLOGIES["a rank per node"](SIZE)
    started = begin(shared, topology)
    started.save(1, arrays(1), FACTS)

    def badly(transport: Any, outgoing: Mapping[int, NDArray], incoming: Mapping[int, NDArray]) -> Any:
        trouble = placement.exchange(transport, outgoing, incoming)
        if RANK == 1:
            next(iter(incoming.values()))[0] ^= 1
        return trouble

    monkeypatch.setattr(copies, "exchange", badly)
    with pytest.raises(AgreedError, match="corrupted in transfer to rank 1"):
        started.save(2, arrays(2), FACTS)
    monkeypatch.undo()
    assert_kept(shared, topology, 1)
    started.save(2, arrays(2), FACTS)
    assert_kept(shared, topology, 2)
    started.close()


@pytest.mark.skipif(SIZE == 1, reason="nothing is sent")
def test_message_of_the_wrong_length_raises_on_all_ranks(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    topology = TOPOLOGIES["a rank per node"](SIZE)
    started = begin(shared, topology)
    started.save(1, arrays(1), FACTS)

    def too_little(transport: Any, outgoing: Mapping[int, NDArray], incoming: Mapping[int, NDArray]) -> Any:
        return placement.exchange(transport, {peer: each[:-1] for peer, each in outgoing.items()}, incoming)

    monkeypatch.setattr(copies, "exchange", too_little)
    with pytest.raises(AgreedError, match=r"sent \d+ bytes but \d+ were expected"):
        started.save(2, arrays(2), FACTS)
    assert_kept(shared, topology, 1)
    started.close()


def test_commit_failure_on_one_node_leaves_a_usable_state(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    topology = TOPOLOGIES["a rank per node"](SIZE)
    started = begin(shared, topology)
    started.save(1, arrays(1), FACTS)
    commit = memory.NodeMemory.commit

    def fail(self: memory.NodeMemory, *arguments: Any) -> None:
        if RANK == SIZE - 1:
            raise OSError(5, os.strerror(5))
        commit(self, *arguments)

    monkeypatch.setattr(memory.NodeMemory, "commit", fail)
    with pytest.raises(AgreedError, match=f"rank {SIZE - 1}: OSError.*Input/output error"):
        started.save(2, arrays(2), FACTS)
    monkeypatch.undo()
    assert_kept(shared, topology, 2 if SIZE > 1 else 1)  # one of the two holders of each shard has committed
    started.save(2, arrays(2), FACTS)
    assert_kept(shared, topology, 2)
    monkeypatch.setattr(memory.NodeMemory, "commit", fail)
    with pytest.raises(AgreedError, match="OSError"):
        started.save(3, arrays(3), FACTS)
    monkeypatch.undo()
    started.save(4, arrays(4), FACTS)
    assert_kept(shared, topology, 4)
    assert all(len(names) == 1 for names in generations(shared).values())
    started.close()


def test_directory_shared_between_nodes_is_rejected(shared: Path) -> None:
    if SIZE == 1:
        pytest.skip("there is one node")
    started = PartnerCopies(COMM, KEY, shared, range(SIZE))
    with pytest.raises(AgreedError, match="was just created by another node"):
        started.save(1, arrays(1), FACTS)
    started.close()


def test_copies_saved_by_a_concurrent_run_are_not_removed(shared: Path) -> None:
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    old, new = begin(shared, topology, token="old"), begin(shared, topology, token="new")
    old.save(5, arrays(5), FACTS)
    new.save(3, arrays(3), FACTS)  # resumed from an older checkpoint, so it removes the existing copies
    assert all(names == ["step-00000003.new"] for names in generations(shared).values())
    old.save(6, arrays(6), FACTS)  # the replaced run is still saving
    new.save(7, arrays(7), FACTS)
    assert all(names == ["step-00000006.old", "step-00000007.new"] for names in generations(shared).values())
    assert recovered(new) == 7
    old.close()
    new.close()


# --- arguments ---


def assert_refused(call: Callable[[], Any], needed: str) -> None:
    with pytest.raises(ArgumentError, match=needed) as raised:
        call()
    assert len(set(COMM.allgather(str(raised.value)))) == 1


def test_invalid_save_arguments_raise_the_same_error_on_all_ranks(shared: Path) -> None:
    last = RANK == SIZE - 1
    started = begin(shared, [0] * SIZE)
    started.save(3, arrays(3), FACTS)
    assert_refused(lambda: started.save(3, arrays(3), FACTS), "greater than the last saved step .3., got 3")
    assert_refused(lambda: started.save(-1 if last else 4, arrays(3), FACTS), "step must be a non-negative integer")
    assert_refused(lambda: started.save(4, {"x": np.array([None])}, FACTS), "x: arrays of Python objects")
    assert_refused(lambda: started.save(4, arrays(4), {"x": object()} if last else {}), "JSON-serializable")
    if SIZE > 1:
        assert_refused(lambda: started.save(5 if last else 4, arrays(4), FACTS), f"rank {SIZE - 1} differs from rank 0")
        other = {"weights": np.zeros(3)} if last else arrays(4)
        assert_refused(lambda: started.save(4, other, FACTS), "names, shapes and dtypes")
    assert recovered(started) == 3
    started.close()


def test_mismatched_destination_arrays_are_rejected(shared: Path) -> None:
    last = RANK == SIZE - 1
    started = begin(shared, [0] * SIZE)
    started.save(3, arrays(3), FACTS)
    found = started.newest()
    assert found
    wrong: list[tuple[NDArray, str]] = [
        (
            np.zeros((37, 6), np.float32),
            "weights is <f4.37, 5. in the partner copies, but the destination array is <f4.37, 6.",
        ),
        (np.zeros((37, 5), np.float64), "array is <f8"),
        (np.zeros((37, 5), np.float32, order="F"), "not C-contiguous"),
    ]
    for values, why in wrong:
        into = {"weights": values if last else np.zeros((37, 5), np.float32)}
        assert_refused(lambda into=into: started.restore(found, into), why)
    assert_refused(
        lambda: started.restore(found, {"bias": np.zeros(1)}),
        "no array bias in the partner copies; available arrays: weights",
    )
    if SIZE > 1:
        into = {"scalar": np.zeros(())} if last else {}
        assert_refused(lambda: started.restore(found, into), "the names of the arrays to read must be the same")
    check_restored(started, found)
    started.close()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ({"key": "../up"}, "got '../up'"),
        ({"key": ""}, "got ''"),
        ({"key": "good", "topology": [0] * (SIZE + 1)}, "one per rank"),
        ({"key": "good", "token": "a/b"}, "got 'a/b'"),
    ],
)
def test_invalid_key_topology_or_token_is_rejected(arguments: dict[str, Any], why: str) -> None:
    assert_refused(lambda: PartnerCopies(COMM, **arguments), why)


@pytest.mark.skipif(SIZE == 1, reason="there is one rank")
def test_key_must_match_on_all_ranks() -> None:
    assert_refused(lambda: PartnerCopies(COMM, f"key{RANK}"), "the key of partner copies must be the same on all ranks")


def test_save_to_a_missing_directory_raises(shared: Path) -> None:
    started = PartnerCopies(COMM, KEY, shared / "none")
    assert started.newest() is None
    with pytest.raises(AgreedError, match="directory for partner copies does not exist"):
        started.save(1, arrays(1), FACTS)
    started.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_directory_owned_by_another_user_is_rejected(shared: Path) -> None:
    user = shared / f"hpcdist-{os.getuid()}"
    once(lambda: (user.mkdir(), os.chown(user, 12345, -1)))
    started = PartnerCopies(COMM, KEY, shared)
    for call in (started.newest, lambda: started.save(1, arrays(1), FACTS), started.forget):
        with pytest.raises(AgreedError, match=r"owned by user 0, but .* with owner 12345"):
            call()
    started.close()


def test_other_users_cannot_read_the_copies(shared: Path) -> None:
    run(shared, [0] * SIZE, [1])
    assert once(lambda: {path.stat().st_mode & 0o077 for path in shared.glob("node*/hpcdist-*")}) == {0}


# --- cleanup ---


def test_forget_removes_all_copies_of_the_run(shared: Path) -> None:
    topology = TOPOLOGIES["two ranks per node"](SIZE)
    started = begin(shared, topology)
    started.forget()  # nothing has been saved yet
    started.save(1, arrays(1), FACTS)
    other = PartnerCopies(COMM, "other", folder(shared, topology[RANK]), topology)
    other.save(1, arrays(1), FACTS)
    started.forget()
    assert recovered(started) is None
    assert recovered(other) == 1
    other.forget()
    assert all(names == [] for names in generations(shared).values())
    assert once(lambda: list(shared.rglob("hpcdist-*"))) == []
    started.save(1, arrays(1), FACTS)  # the same step can be saved again
    assert recovered(started) == 1
    started.close()
    other.close()


def test_manifest_lists_the_holders_of_each_shard(shared: Path) -> None:
    topology = TOPOLOGIES["a rank per node"](SIZE)
    started = begin(shared, topology)
    started.save(5, arrays(5), {"rank": RANK})  # only the metadata of rank 0 is stored
    found = started.newest()
    assert found
    assert found.metadata == {"rank": 0}
    started.close()
    texts = once(lambda: [path.read_text() for path in shared.glob("node*/*/*/*/manifest.json")])
    assert len(texts) == SIZE
    assert len(set(texts)) == 1
    holders = json.loads(texts[0])["manifest"]["facts"]["holders"]
    pairs = [{rank for rank, _ in holders[share]} for share in sorted(holders)]
    assert pairs == [{rank, partner} for rank, partner in enumerate(partners(topology))]
