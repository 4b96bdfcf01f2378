"""Plans and blocking calls run the same programs, and those follow the rows of `plan.schedule`."""

from dataclasses import replace

import numpy as np
import pytest
from mpi4py import MPI
from support.blocking_cases import COLLECTIVES, algorithms_of

import hpcdist
from hpcdist import algorithms
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.call.size_classes import CallKind
from hpcdist.collectives.plan import plan as plans
from hpcdist.kernels.extension import SWITCH
from hpcdist.schedule.ir import Rows, Step
from hpcdist.tools.verify.host_programs import expected_results

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.compiled]

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
NODES = {"one node": [0] * SIZE, "two nodes": [int(rank > SIZE // 2) for rank in range(SIZE)]}


@pytest.mark.parametrize("collective", COLLECTIVES)
def test_a_plan_has_the_program_of_its_blocking_call(comm, collective):
    for algorithm in ("auto", algorithms_of(collective, SIZE)[0]):
        for nbytes in (4096, 1 << 20):
            count = nbytes // 8
            if collective in ("gather", "scatter", "alltoall") and count % SIZE:
                count -= count % SIZE
            whole, part = np.zeros(count), np.zeros(count // SIZE)
            arrays = {"gather": (part, whole), "scatter": (whole, part), "alltoall": (whole, whole.copy())}
            plan = hpcdist.plan(comm, *arrays.get(collective, [whole]), collective=collective, algorithm=algorithm)
            call = calls_of(comm).programs.get(CallKind(collective, whole.dtype, "sum", algorithm), count).program
            planned = [stage.instructions for stage in plan.bound.program.code.stages]
            assert [stage.instructions for stage in call.code.stages][-len(planned) :] == planned
            assert call.code.schedule.name == plan.schedule.name
            plan.close()


@pytest.mark.sampled
@pytest.mark.paired(times=3)
@pytest.mark.parametrize("compiled", ["0", "1"], ids=["python", "compiled"])
@pytest.mark.parametrize("topology", NODES.values(), ids=NODES)
@pytest.mark.parametrize("name", [*algorithms.ALLREDUCE, "shared", "shared:ring", "one_shot", "two_shot:2"])
def test_each_step_of_the_schedule_has_its_effect_and_no_other(comm, monkeypatch, name, topology, compiled):
    """Run the first steps of a schedule, and compare all ranks' partial sums with those that its rows describe."""
    monkeypatch.setenv(SWITCH, compiled)
    inputs = np.random.default_rng(0).integers(0, 1 << 40, (SIZE, 1000 * SIZE + 3))
    buffer = hpcdist.empty(inputs.shape[1], "int64", comm) if name.startswith("shared") else inputs[0].copy()
    schedule = algorithms.allreduce(name, SIZE, topology)
    for steps in range(1, len(schedule.steps) + 1):
        begun = replace(schedule, steps=schedule.steps[:steps])
        monkeypatch.setattr(plans, "chosen_schedule", lambda decision, begun=begun: begun)
        buffer[:] = inputs[RANK]
        plan = hpcdist.plan(comm, buffer, algorithm=name, topology=topology, segment_nbytes=800)
        assert plan.executor == ("compiled" if compiled == "1" else "python")
        plan()
        plan.close()
        np.testing.assert_array_equal(buffer, expected_results(begun, inputs)[RANK])


def without_a_row(schedule):
    """Return `schedule` with one transfer removed from its first step."""
    rows = schedule.steps[0].rows()
    return replace(schedule, steps=(Step.of(Rows(*(column[1:] for column in rows.columns))), *schedule.steps[1:]))


@pytest.mark.parametrize("count", [5, 100_000])
def test_bounce_buffers_execute_the_rows_of_the_schedule(comm, monkeypatch, count):
    right, inputs = plans.chosen_schedule, np.random.default_rng(0).integers(0, 1 << 40, (SIZE, count))
    monkeypatch.setattr(plans, "chosen_schedule", lambda decision: without_a_row(right(decision)))
    buffer = inputs[RANK].copy()
    plan = hpcdist.plan(comm, buffer)
    assert plan.executor == "bounce_buffers"
    plan()
    np.testing.assert_array_equal(buffer, expected_results(plan.schedule, inputs)[RANK])
    assert not all(comm.allgather(np.array_equal(buffer, inputs.sum(axis=0))))


@pytest.mark.parametrize("algorithm", ["shared", "direct"])
@pytest.mark.parametrize("count", [5, 100_000])
def test_blocking_call_executes_the_rows_of_its_schedule(comm, monkeypatch, algorithm, count):
    right = algorithms.for_collective
    monkeypatch.setattr(algorithms, "for_collective", lambda *arguments: without_a_row(right(*arguments)))
    buffer = np.full(count, RANK)
    hpcdist.bcast(comm, buffer, algorithm=algorithm)
    assert set(buffer) == {1 if RANK == 1 else 0}  # the missing row is the one to rank 1
