"""Training with gradients in node-shared memory, and the fallback to messages."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.console import Console
from support.train_folders import cache
from support.training import SHORT, rows, train
from train_support import COMM, data, execution, make_trainer, whole

import hpcdist
from hpcdist.algorithms import ALLREDUCE, SHARED
from hpcdist.collectives.choose.auto import ENVIRONMENT
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.data.dataset import Dataset
from hpcdist.errors import AgreedError
from hpcdist.train import run as life_cycle
from hpcdist.train.step.control import SCALARS
from hpcdist.transport import node_memory, shared_memory
from hpcdist.transport.mpi import transport_of

__all__ = ["cache", "data", "whole"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]


def test_ranks_of_a_node_reduce_gradients_in_shared_memory(shared: Path) -> None:
    by_itself = train(shared / "auto", epochs=1)
    assert (execution(shared / "auto")["algorithm"] == SHARED) == (COMM.size > 1)
    asked = train(shared / "asked", epochs=1, algorithm=SHARED)
    assert execution(shared / "asked")["algorithm"] == SHARED
    assert asked == by_itself


def test_selection_table_takes_precedence_over_shared_memory(shared: Path) -> None:
    table = shared / "table.json"
    if COMM.rank == 0:
        Selection((Rule(COMM.size, 1, "float32", (Bracket(None, "tree"),)),)).write(table)
    COMM.Barrier()
    printed = io.StringIO()
    train(shared / "out", console=Console(file=printed, width=1000), epochs=1, selection=str(table))
    assert execution(shared / "out")["algorithm"] == "tree"
    assert COMM.rank or f"note: the all-reduce is tree, because {table} selects it" in printed.getvalue()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("more_ranks", "algorithm", "is_private"),
    [(0, "ring", True), (0, "shared", False), (0, "nccl", False), (1, "ring", False), (60, "ring", False)],
)
def test_only_a_rule_that_is_followed_ends_zero_copy(tmp_path, monkeypatch, more_ranks, algorithm, is_private) -> None:
    table = tmp_path / f"table-{COMM.rank}.json"
    Selection((Rule(COMM.size + more_ranks, 1, "float32", (Bracket(64, "tree"), Bracket(None, algorithm))),)).write(
        table
    )
    monkeypatch.setenv(ENVIRONMENT, str(table) if COMM.rank == 0 else "")
    with hpcdist.DistributedOptimizer(COMM, {"w": np.zeros(1 << 16, np.float32)}, "sgd", 0.1) as optimizer:
        (plan,) = optimizer._gradients.plans
        assert (plan.algorithm, plan.in_shared_memory) == (("ring", False) if is_private else (SHARED, True))


@pytest.mark.parametrize("asked", ["", "tree"], ids=["without a table", "with a table"])
@pytest.mark.long
def test_adding_or_removing_a_selection_table_does_not_affect_a_resumed_run(
    shared: Path, monkeypatch: pytest.MonkeyPatch, asked: str
) -> None:
    table = shared / "table.json"
    if COMM.rank == 0:
        Selection((Rule(COMM.size, 1, "float32", (Bracket(None, "tree"),)),)).write(table)
    COMM.Barrier()
    with monkeypatch.context() as patch:
        patch.setenv(ENVIRONMENT, str(table) if asked else "")
        whole = train(shared / "whole", checkpoint_every=10)
    if asked:
        assert execution(shared / "whole")["algorithm"] == asked
    monkeypatch.setenv(ENVIRONMENT, "" if asked else str(table))
    after = train(shared / "next", resume=str(shared / "whole" / "checkpoints" / "step-00000010"))
    assert after == whole[10:]
    assert execution(shared / "next") == execution(shared / "whole")


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("last", [8 * SCALARS, shared_memory.SLOTS * shared_memory.LINE], ids=["an array", "flags"])
def test_partial_allocations_are_released_when_shared_memory_runs_out(
    data: Dataset, monkeypatch: pytest.MonkeyPatch, last: int
) -> None:
    allocate, ended = shared_memory.SharedMemoryPool.allocate, []

    def until(home: shared_memory.SharedMemoryPool, nbytes: int, what: str, refusal: str | None = None) -> Any:
        if nbytes == last or ended:
            ended.append(what)
            raise shared_memory.SharedMemoryError("no room")
        return allocate(home, nbytes, what, refusal)

    monkeypatch.setattr(shared_memory.SharedMemoryPool, "allocate", until)
    comm = COMM.Dup()
    trainer = make_trainer(data, comm)
    assert trainer.plan.algorithm in ALLREDUCE
    assert trainer.notes == ["gradients are not reduced in shared memory: no room"]
    assert transport_of(comm).shared_pool.allocations == []
    trainer.close()
    with pytest.raises(AgreedError, match="no room"):
        make_trainer(data, comm, algorithm=SHARED)
    comm.Free()


@pytest.mark.mpi(min_size=2)
@pytest.mark.long
def test_insufficient_shared_memory_falls_back_to_messages_with_a_note(
    shared: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = train(shared / "whole", checkpoint_every=10)
    monkeypatch.setattr(node_memory, "available_memory", lambda: 0)
    resumed = {**SHORT, "out": str(shared / "next"), "resume": str(shared / "whole" / "checkpoints" / "step-00000010")}
    life_cycle.train(COMM, resumed, Console())
    assert execution(shared / "next")["algorithm"] in ALLREDUCE
    assert [row.loss for row in rows(shared / "next")] == pytest.approx([row.loss for row in whole[10:]], rel=2e-5)
    if COMM.rank == 0:
        said = capsys.readouterr().out
        assert "note: gradients are not reduced in shared memory: " in said
        assert "of shared memory, but" in said
        assert f"the gradient reduction order changed (algorithm {SHARED} -> " in said
    with pytest.raises(AgreedError, match="of shared memory, but"):
        train(shared / "asked", algorithm=SHARED)


def test_closing_the_trainer_releases_its_shared_memory(data: Dataset) -> None:
    hpcdist.release(COMM)  # free allocations left by earlier tests
    make_trainer(data, algorithm=SHARED).close()
    assert hpcdist.release(COMM) == 0
