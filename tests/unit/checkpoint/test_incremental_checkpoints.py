"""Incremental checkpoints link to the unchanged pieces of the previous checkpoint."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest
from checkpoint_writers import FACTS, arrays, save
from support.checkpoint_files import same

from hpcdist.checkpoint import (
    committed,
    incremental,
    inspect,
    layout,
    part,
    read,
    writer,
)
from hpcdist.checkpoint.incremental import PreviousCheckpoint, head
from hpcdist.checkpoint.layout import MANIFEST, STATE, directory_name, shapes_of, shard_name
from hpcdist.checkpoint.partition import own_rows, writers_of
from hpcdist.checkpoint.saving import BackgroundSave, SaveSpec
from hpcdist.checkpoint.writer import claim


def chain(tmp_path: Path, states: list[dict[str, np.ndarray]], keep: int = 99) -> list[Path]:
    """Save each state incrementally on top of the previous one and return the checkpoints."""
    owner, previous, paths = claim(tmp_path), None, []
    for step, state in enumerate(states, 1):
        order = SaveSpec(
            owner, writer.begin(owner, step), step, FACTS, shapes_of(state), writers_of(state, range(1), 1), keep
        )
        rank = BackgroundSave(order, 0, previous)
        rank.start(own_rows(state, order.share(0)))
        paths.append(rank.outcome()[0])
        assert rank.part
        previous = PreviousCheckpoint(paths[-1], rank.part.pieces, rank.part.files, rank.part.heads)
    return paths


def frozen_but(step: int) -> dict[str, np.ndarray]:
    """Return a state in which only a few rows change from step to step."""
    state = arrays(1)
    state["parameters"][100 * step + 10 : 100 * step + 40] = step  # in the middle of a piece of 200 bytes
    state["scalar"] = np.array(step)
    return state


def heads_of(state: dict[str, np.ndarray]) -> dict[str, tuple[str, ...]]:
    """Return the head digests of arrays that consist of one piece each."""
    return {name: (head(values),) for name, values in state.items()}


@pytest.mark.parametrize("head", [8, 64 << 10])
def test_unchanged_pieces_are_links_and_all_comes_back(
    tmp_path: Path, head: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "PIECE", 200)
    monkeypatch.setattr(incremental, "HEAD", head)
    states = [frozen_but(step) for step in range(1, 6)]
    paths = chain(tmp_path, states)
    for path, state in zip(paths, states, strict=True):
        assert same(read(inspect(path)), state)
        with h5py.File(path / STATE) as file:
            assert same({name: file[name][()] for name in state}, state)
    kept = paths[-1] / "step-00000001.state.h5"
    assert kept.stat().st_nlink == 5
    assert (paths[-1] / shard_name(0, 1)).stat().st_size < kept.stat().st_size / 2


def test_linked_data_survives_pruning_of_the_original_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "PIECE", 200)
    paths = chain(tmp_path, [frozen_but(step) for step in range(1, 6)], keep=1)
    assert committed(tmp_path) == paths[-1:]
    assert same(read(inspect(paths[-1])), frozen_but(5))


def test_piece_with_a_changed_head_is_not_read_twice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read_before = []

    def note(values: np.ndarray) -> str:
        read_before.append(values.nbytes)
        return layout.digest(values)

    monkeypatch.setattr(part, "digest", note)
    chain(tmp_path, [{"x": np.full(5000, float(step)), "y": np.zeros(5)} for step in range(3)])
    assert read_before == [40, 40]


def test_mostly_changed_state_is_written_in_full(tmp_path: Path) -> None:
    paths = chain(tmp_path, [arrays(1), arrays(2)])
    assert sorted(path.name for path in paths[-1].iterdir()) == [MANIFEST, STATE]


@pytest.mark.parametrize("code", [errno.EPERM, errno.EMLINK, errno.EXDEV])
def test_state_is_written_in_full_without_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def refuse(*arguments: Any) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "link", refuse)
    paths = chain(tmp_path, [frozen_but(1), frozen_but(1)])
    assert sorted(path.name for path in paths[-1].iterdir()) == [MANIFEST, STATE]
    assert same(read(inspect(paths[-1])), frozen_but(1))


def test_truncated_file_is_not_reused(tmp_path: Path) -> None:
    owner = claim(tmp_path)
    first = inspect(save(owner, 1)).manifest
    path = tmp_path / directory_name(1)
    os.truncate(path / STATE, first.files[STATE] - 1)
    order = SaveSpec(
        owner, writer.begin(owner, 2), 2, FACTS, shapes_of(arrays(1)), writers_of(arrays(1), range(1), 1), 3
    )
    pieces = {name: entry.pieces for name, entry in first.arrays.items()}
    rank = BackgroundSave(order, 0, PreviousCheckpoint(path, pieces, first.files, heads_of(arrays(1))))
    rank.start(arrays(1))
    assert same(read(inspect(rank.outcome()[0])), arrays(1))
    assert sorted(file.name for file in order.draft.with_name(directory_name(2)).iterdir()) == [MANIFEST, STATE]


def test_save_succeeds_when_the_previous_checkpoint_was_deleted(tmp_path: Path) -> None:
    owner = claim(tmp_path)
    first = save(owner, 1)
    pieces = {name: entry.pieces for name, entry in inspect(first).manifest.arrays.items()}
    size = (first / STATE).stat().st_size
    shutil.rmtree(first)
    order = SaveSpec(
        owner, writer.begin(owner, 2), 2, FACTS, shapes_of(arrays(1)), writers_of(arrays(1), range(1), 1), 3
    )
    rank = BackgroundSave(order, 0, PreviousCheckpoint(first, pieces, {STATE: size}, heads_of(arrays(1))))
    rank.start(arrays(1))
    assert same(read(inspect(rank.outcome()[0])), arrays(1))
