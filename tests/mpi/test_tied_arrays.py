"""Lists and dicts of NumPy arrays that share memory, in calls and in the optimizer."""

import numpy as np
import pytest
from mpi4py import MPI
from support.shared_memory_laws import NumPy, holds

import hpcdist
from hpcdist.collectives.call import fusion

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD


@pytest.mark.parametrize("scale", [1, pytest.param(20, marks=[pytest.mark.soak, pytest.mark.limit(1200)])])
@pytest.mark.parametrize(("law", "examples"), [("calls", 250), ("refusals", 40), ("steps", 50)])
def test_each_element_gets_its_sum_once(law, examples, scale):
    holds(law, NumPy(), examples * scale)


def test_only_the_later_view_of_a_large_weight_is_copied(monkeypatch):
    copied, copy = [], fusion._copy_members
    monkeypatch.setattr(fusion, "_copy_members", lambda *given: (copied.append(given[2]), copy(*given))[1])
    tied, left, right = np.ones((3, 512, 256))
    hpcdist.allreduce(COMM, {"decoder": tied, "encoder": tied.T, "left": left, "right": right})
    assert copied == [("encoder",)] * 2  # into its pack, and back
    assert (tied.base == COMM.size).all()


def test_arrays_that_own_their_memory_may_swap_or_meet_their_views():
    one, other = np.ones(1 << 17), np.full(1 << 17, 2.0)
    hpcdist.allreduce(COMM, [one, other], out=[other, one])
    assert (one[0], other[0]) == (2 * COMM.size, COMM.size)
    hpcdist.allreduce(COMM, [one[:3], one])
    assert (one == 2 * COMM.size**2).all()


def test_parameters_that_partly_overlap_are_refused_unless_one_is_copied(comm):
    pool = np.zeros(6, np.float32)
    with pytest.raises(hpcdist.ArgumentError, match=r"'a' and 'b' overlap.*copy\(\) of 'b'"):
        hpcdist.DistributedOptimizer(comm, {"a": pool[:4], "b": pool[2:]}, "sgd", 1.0)
    weights = {"a": pool[:4], "b": pool[2:].copy()}
    with hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0) as optimizer:
        optimizer.step({"a": np.ones(4, np.float32), "b": np.full(4, 2, np.float32)})
    assert (weights["a"].tolist(), weights["b"].tolist()) == ([-1] * 4, [-2] * 4)
