"""Combined model and data parallelism gives the same losses and checkpoints as a single rank."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from rich.console import Console
from support.train_folders import cache
from support.training import alone, close, final_bits, train

from hpcdist.checkpoint import inspect, read
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.data import text
from hpcdist.errors import AgreedError
from hpcdist.parallel.mesh import Mesh
from hpcdist.train.execution import Execution

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.digits]

COMM = MPI.COMM_WORLD
SIZE = COMM.size
MOE = {"model": "moe", "experts": 5, "epochs": 1, "accumulate": 3}
ROUNDING = 1e-4  # relative tolerance for losses; the rounding error grows with each step
# (ranks, pp, ep); the remaining factor is the data-parallel degree.
MESHES = [(1, 1, 1), (2, 1, 2), (3, 3, 1), (3, 1, 3), (8, 2, 2)]


@pytest.mark.parametrize(("pp", "ep"), [pytest.param(pp, ep, marks=pytest.mark.ranks(size)) for size, pp, ep in MESHES])
def test_losses_match_a_single_rank_within_rounding(shared: Path, pp: int, ep: int) -> None:
    assert close(train(shared / "together", pp=pp, ep=ep, **MOE), alone(shared, **MOE), ROUNDING)


@pytest.mark.parametrize(
    "schedule", [*(pytest.param(name, marks=pytest.mark.long) for name in ("interleaved", "zb-h1")), "dualpipev"]
)
@pytest.mark.ranks(2, 3)  # the model has too few layers for two stages on many ranks
def test_pipeline_schedule_does_not_change_the_losses(shared: Path, schedule: str) -> None:
    settings = {"model": "transformer", "epochs": 1, "clip": 0.5, "optimizer": "lamb"}
    log = train(shared / "together", pp=SIZE, schedule=schedule, accumulate=2 * SIZE, **settings)
    assert close(log, alone(shared, **settings), ROUNDING)


@pytest.mark.soak
def test_embedding_tied_across_stages_matches_a_single_rank(shared: Path) -> None:
    if COMM.rank == 0:
        text.make(shared / "text.h5", "A sample is some characters in a row. " * 200)
    COMM.Barrier()
    settings = {"model": "transformer", "data": str(shared / "text.h5"), "epochs": 1, "clip": 1.0}
    assert close(
        train(shared / "together", pp=SIZE, checkpoint_every=10, **settings), alone(shared, **settings), ROUNDING
    )


@pytest.mark.long
def test_all_stages_skip_steps_that_overflow_float16(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcdist.optim.precision.INITIAL_SCALE", 2.0**24)
    settings = {"epochs": 1, "precision": "float16", "model": "transformer", "learning_rate": 0.02}
    log, other = train(shared / "together", pp=SIZE, **settings), alone(shared, **settings)
    assert [row.learning_rate for row in log] == [row.learning_rate for row in other]
    assert 0 in [row.learning_rate for row in log]
    assert log[-1].test_loss == pytest.approx(other[-1].test_loss, rel=0.1)


@pytest.mark.long
def test_run_resumes_with_a_different_parallel_layout(shared: Path) -> None:
    settings = {**MOE, "checkpoint_every": 10, "optimizer": "adam"}
    schedule = "zbv" if SIZE < 5 else "1f1b"  # zbv gives a rank non-adjacent layers
    whole = train(shared / "whole", pp=SIZE, schedule=schedule, **settings)
    checkpoint = shared / "whole" / "checkpoints" / "step-00000010"
    for number, how in enumerate(({"ep": SIZE, "pp": 1}, {"ep": 1, "pp": 1}, {})):
        after = train(shared / str(number), resume=str(checkpoint), epochs=1, **how)
        assert close(after, whole[10:], ROUNDING)
        if not how:  # same layout as the original run
            assert after == whole[10:]


def test_checkpoint_stores_all_layers_by_name(shared: Path) -> None:
    train(shared, ep=SIZE, checkpoint_every=15, **MOE)
    if COMM.rank == 0:
        state = read(inspect(shared / "checkpoints" / "step-00000015"))
        experts = [name for name in state if name.startswith("parameters/block2.expert")]
        assert len(experts) == 10
        assert all(np.isfinite(state[name]).all() and state[name].any() for name in experts)
        assert abs(state["parameters/block1.balance"]).max() == pytest.approx(0.015, rel=0.3)  # after 15 steps


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        (
            {"pp": SIZE + 1},
            f"--dp 1 x --pp {SIZE + 1} x --ep 1 requires {SIZE + 1} ranks, but the world size is {SIZE}",
        ),
        ({"pp": SIZE, "dp": 2}, f"--dp 2 x --pp {SIZE} x --ep 1 requires {2 * SIZE} ranks"),
        ({"pp": SIZE, "model": "softmax"}, f"1 layers with parameters are too few for {SIZE} stages"),
        ({"pp": SIZE, "schedule": "dualpipe", "accumulate": 8}, "dualpipe"),
        ({"pp": SIZE, "schedule": "1f2b"}, "schedule must be one of gpipe"),
        ({"ep": SIZE}, f"--ep {SIZE} requires --model moe, got --model mlp"),
        ({"model": "moe", "codec": "qsgd"}, "--codec qsgd cannot be combined with --model moe"),
        ({"model": "moe", "top_k": 9}, r"--top-k must be between 1 and --experts \(8\), got 9"),
    ],
    ids=str,
)
def test_invalid_parallel_settings_are_rejected_on_all_ranks(shared: Path, settings: dict[str, Any], says: str) -> None:
    with pytest.raises(AgreedError, match=says):
        train(shared, **settings)
    assert not any(shared.iterdir())


@pytest.mark.mpi(min_size=2)
def test_profile_shows_the_passes_of_all_stages(shared: Path) -> None:
    train(shared, model="transformer", pp=SIZE, accumulate=SIZE, epochs=1, batch=256, profile=True)
    COMM.Barrier()
    names = {event["name"] for event in json.loads((shared / "profile.json").read_text())["traceEvents"]}
    assert names >= {f"{kind}, stage {stage}" for kind in ("forward", "backward") for stage in range(SIZE)}


@pytest.mark.long
def test_rank_0_reports_the_parallel_layout(shared: Path) -> None:
    said = io.StringIO()
    train(shared, pp=SIZE, epochs=1, model="transformer", console=Console(file=said, width=500))
    assert (f"x {SIZE} pipeline stages" in said.getvalue()) == (COMM.rank == 0)


def test_ranks_are_ordered_by_expert_then_stage_then_replica() -> None:
    places = [Mesh.of(12, rank, stages=2, sharers=3) for rank in range(12)]
    assert [(each.copy, each.stage, each.sharer) for each in places[:7]] == [
        *((0, 0, 0), (0, 0, 1), (0, 0, 2)),
        *((0, 1, 0), (0, 1, 1), (0, 1, 2)),
        (1, 0, 0),
    ]
    assert [each.samples for each in places[::3]] == [(0, 6), (0, 6), (3, 6), (3, 6)]


@pytest.mark.soak
@pytest.mark.ranks(4)
def test_a_resumed_mesh_plans_for_the_network_of_its_first_launch(shared, monkeypatch):
    decided, planned_nics = Execution.decided, set()

    def record(execution, buckets, *others):
        planned_nics.update(plan.collective.decision.nics for plan in buckets if plan.schedule.size > 1)
        return decided(execution, buckets, *others)

    def run(out, nics, **settings):
        monkeypatch.setenv("HPCDIST_TOPOLOGY", f"node=1,nics={nics}")
        comm = MPI.COMM_WORLD.Dup()
        log = train(shared / out, comm, pp=2, checkpoint_every=2, **MOE, **settings)
        comm.Free()
        return log, json.loads((shared / out / "summary.json").read_text())["execution"]

    monkeypatch.setattr(Execution, "decided", record)
    whole, execution = run("whole", 4)
    checkpoint = min((shared / "whole/checkpoints").glob("step-*"))
    resumed, kept = run("resumed", 0, resume=str(checkpoint))
    assert (resumed, kept) == (whole[-len(resumed) :], execution)
    assert planned_nics == {4}


@pytest.mark.long
@pytest.mark.ranks(3, 6)
@pytest.mark.parametrize("rebalance_every", [0, 2])
def test_a_resumed_mesh_keeps_the_algorithms_of_all_stages(shared, monkeypatch, rebalance_every):
    """Only the first launch has a table, so "auto" chooses otherwise in the second."""
    if COMM.rank == 0:
        Selection((Rule(3, 3, "float32", (Bracket(None, "ring"),)),)).write(shared / "table.json")
    COMM.Barrier()
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    settings = {"model": "moe", "ep": 3, "pp": SIZE // 3, "steps": 4, "batch": 12, "rebalance_every": rebalance_every}
    settings["checkpoint_every"] = 2
    with monkeypatch.context() as patch:
        patch.setenv("HPCDIST_SELECTION", str(shared / "table.json"))
        whole = train(shared / "whole", **settings)
    saved = shared / "whole" / "checkpoints" / "step-00000002"
    said = io.StringIO()
    assert train(shared / "rest", console=Console(file=said), resume=str(saved), **settings) == whole[2:]
    assert final_bits(shared / "rest") == final_bits(shared / "whole")
    assert "order changed" not in said.getvalue()
    group_plans = inspect(saved).metadata["execution"]["group_plans"]
    for first in range(0, SIZE, 3):
        assert {*group_plans[f"{first},{first + 1},{first + 2}"].values()} == {"ring"}
    train(shared / "other", **settings)
    assert final_bits(shared / "other") != final_bits(shared / "whole")


@pytest.mark.ranks(3)
def test_a_new_mesh_chooses_for_the_rate_of_its_links(shared, monkeypatch):
    reasons, decided = [], Execution.decided

    def record(execution, buckets, *others):
        reasons.extend(plan.why for plan in buckets if plan.schedule.size > 1)
        return decided(execution, buckets, *others)

    monkeypatch.setattr(Execution, "decided", record)
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    train(shared, model="moe", ep=SIZE, steps=1)
    assert reasons
    assert all("the links" in why for why in reasons)
