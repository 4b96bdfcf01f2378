"""Helpers that write checkpoints and check them. Threads stand in for ranks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.checkpoint_files import same

from hpcdist.checkpoint import (
    Fence,
    committed,
    inspect,
    newest,
    read,
    writer,
)
from hpcdist.checkpoint.layout import directory_name, shapes_of
from hpcdist.checkpoint.partition import own_rows, writers_of
from hpcdist.checkpoint.saving import BackgroundSave, SaveSpec

FACTS = {"list": [1, 2.5, "three"]}


def arrays(step: int) -> dict[str, np.ndarray]:
    return {
        "parameters": np.random.default_rng(step).normal(size=5000).astype(np.float32),
        "optimizer/velocity": np.arange(7.0) * step,
        "matrix": np.arange(21, dtype=np.int64).reshape(7, 3) + step,
        "scalar": np.array(step / 3),
        "empty": np.empty((0, 3), np.int64),
    }


def save(owner: Fence, step: int, *, keep: int = 3, writers: int = 1, state: Any = None, **options: Any) -> Path:
    """Save with `writers` ranks and return the committed checkpoint."""
    state = arrays(step) if state is None else state
    plan = writers_of(state, range(writers), writers)
    order = SaveSpec(owner, writer.begin(owner, step), step, FACTS, shapes_of(state), plan, keep, **options)
    ranks = [BackgroundSave(order, rank) for rank in range(writers)]
    for rank in ranks:
        rank.start(own_rows(state, order.share(rank.rank)))
    for rank in ranks:
        rank.wait_written()
    try:
        for rank in ranks:
            rank.check()
        return ranks[0].outcome()[0]
    except Exception:
        ranks[0].abandon()
        raise


def steps(directory: Path) -> list[int]:
    """Return the steps of all committed checkpoints, after comparing each with what was saved."""
    found = [inspect(path) for path in committed(directory)]
    for checkpoint in found:
        got, expected = read(checkpoint), arrays(checkpoint.step)
        assert checkpoint.path.name == directory_name(checkpoint.step)
        assert checkpoint.metadata == FACTS
        assert same(got, expected)
    return [checkpoint.step for checkpoint in found]


def newest_step(directory: Path) -> int:
    checkpoint, damaged = newest(directory)
    assert checkpoint
    assert not damaged
    return checkpoint.step


@pytest.fixture(params=[1, 3])
def writers(request: pytest.FixtureRequest) -> int:
    return request.param
