"""A user's function that raises, sums wrongly or needs all ranks costs only its own rows, and gets true advice."""

import numpy as np
import pytest
from support.failing_functions import FAILING
from support.own_allreduce import OWN
from support.sweep_cases import options

import hpcdist
from hpcdist.errors import ArgumentError
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.shapes import Shape, run_on

pytestmark = pytest.mark.mpi(min_size=3)


def swept(comm, name, **settings):
    """Return the exit code, the sizes with results of `name`, and the notes."""
    sweep = Sweep(comm, options(algorithms=("ring", name), sizes=(64, 1024), library=False, **settings))
    code = sweep.run()
    assert {row.nbytes for row in sweep.results if row.algorithm == "ring" and not row.wrong} == {64, 1024}
    return code, [row.nbytes for row in sweep.results if row.algorithm == name], sweep.report.left_out


@pytest.mark.parametrize("check", [True, False])
@pytest.mark.parametrize(
    ("function", "measured"),
    [("refuses_small_buffers", [1024]), ("fails_later", []), ("fails_on_the_last_rank_afterwards", [])],
)
def test_a_sweep_skips_the_cases_that_raise_and_fails_at_the_end(comm, function, measured, check):
    code, sizes, notes = swept(comm, FAILING + function, check=check, samples=8, time_limit=1000.0)
    assert (code, sizes, len(notes)) == (1, measured, 2 - len(measured))
    assert all(note.endswith(f"hpcdist verify {FAILING}{function} -n {comm.size}") for note in notes)


@pytest.mark.parametrize(
    ("function", "needs_all"),
    [
        ("on_a_global_world", True),
        ("on_a_default_world", True),
        ("passes_the_world_on", True),
        ("reads_the_world", False),
    ],
)
def test_only_a_function_that_communicates_on_the_world_is_skipped_on_fewer_ranks(comm, function, needs_all):
    code, sizes, notes = run_on(comm, Shape(2, 1, False), lambda team: swept(team, FAILING + function))
    assert (code, sizes, len(notes)) == ((0, [], 1) if needs_all else (0, [64, 1024], 0))
    assert swept(comm, FAILING + function) == (0, [64, 1024], [])


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(
    ("name", "said"),
    [
        (OWN + "returns_the_sum", "returns the sums in another array"),
        (FAILING + "averages", "gives the mean"),
        (FAILING + "does_nothing", "leaves the buffer unchanged"),
        (FAILING + "spoils_a_slice", "on rank 1, the first wrong slice is buffer[3:7]"),
    ],
    ids=lambda text: text.rpartition(":")[2],
)
def test_each_wrong_sum_has_its_own_report(comm, capsys, name, said, dtype):
    assert swept(comm, name, dtype=(dtype,))[0] == 1
    assert capsys.readouterr().err.count(said) == (0 if comm.rank else 2)
    with pytest.raises(ArgumentError) as raised:
        hpcdist.DistributedOptimizer(comm, {"w": np.zeros(300, dtype)}, "sgd", 1.0, algorithm=name)
    assert said in str(raised.value)
    assert "GPU" not in str(raised.value)


@pytest.mark.parametrize(
    ("name", "applies"), [(OWN + "of_the_library", True), (FAILING + "refuses_small_buffers", False)]
)
def test_advice_on_16_bit_floats_follows_only_a_refusal_by_mpi(comm, name, applies):
    assert ("uint16" in swept(comm, name, dtype=("bfloat16",))[2][0]) == applies


def test_groups_of_ranks_may_meet_on_the_world_within_their_functions(comm, tmp_path):
    (tmp_path / "meeting.py").write_text(
        "from mpi4py import MPI\n"
        "def allreduce(comm, buffer):\n"
        "    MPI.COMM_WORLD.Barrier()\n"
        "    comm.Allreduce(MPI.IN_PLACE, buffer)\n"
    )
    name = comm.bcast(f"explicit:{tmp_path}/meeting.py:allreduce")
    group = comm.Split(comm.rank % 2)
    weights = {"w": np.zeros(4, np.float32)}
    with hpcdist.DistributedOptimizer(group, weights, "sgd", 1.0, algorithm=name) as optimizer:
        optimizer.step({"w": np.ones(4, np.float32)})
    assert weights["w"].tolist() == [-1.0] * 4
    comm.Barrier()
    group.Free()
