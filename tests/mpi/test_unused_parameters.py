"""Codecs keep learning, lose no gradient and resume while parameters are unused."""

import copy

import numpy as np
import pytest
from mpi4py import MPI
from support import unused_cases as cases

from hpcdist.sgd.gradients import CompressedGradients

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
WITH_FEEDBACK = ["blockwise8", "levels", "multihop", "onebit", "topk", "dgc:0.01", "powersgd"]


def sampled(codecs):
    return [pytest.param(codec, marks=[pytest.mark.sampled] * (codec != "topk")) for codec in codecs]


@pytest.mark.parametrize("codec", sampled(cases.CODECS))
def test_learning_continues_while_layers_are_frozen_and_afterwards(codec):
    cases.assert_learns_while_frozen_and_afterwards(COMM, np.array, codec)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("codec", sampled(WITH_FEEDBACK))
def test_no_gradient_is_lost(codec, seed):
    cases.assert_loses_no_gradient(COMM, np.array, codec, seed)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("codec", sampled(cases.CODECS))
def test_a_run_resumes_bit_for_bit(codec, seed):
    cases.assert_resumes_bit_for_bit(COMM, np.array, codec, seed)


@pytest.mark.parametrize("codec", sampled(WITH_FEEDBACK))
def test_a_state_of_0_10_0_from_a_frozen_period_learns_on_other_ranks(codec, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(CompressedGradients, "watch_use", lambda *_: None)  # as in 0.10.0
        with cases.start(COMM, np.array, codec) as optimizer:
            cases.train(COMM, np.array, optimizer, cases.frozen(10), 60)
            state = copy.deepcopy(optimizer.state_dict())
    comm = COMM.Split(COMM.rank // 2)
    with cases.start(comm, np.array, codec) as optimizer:
        optimizer.load_state_dict(state)
        cases.train(comm, np.array, optimizer, cases.frozen(10), 260)
        cases.assert_head_has_learned(cases.weights_of(optimizer), codec)
    comm.Free()


def test_only_buckets_with_a_layer_that_a_step_has_left_out_get_another_all_reduce():
    with cases.start(COMM, np.array, "dgc", bucket_bytes=1) as optimizer:

        def plans():
            return np.array([len(bucket.plans) for bucket in optimizer._gradients.reducer.bucket_reducers])

        before = plans()
        cases.train(COMM, np.array, optimizer, lambda name, step, rank: name != "last" or rank == 0, 3)
        assert (plans() == before).all()
        cases.train(COMM, np.array, optimizer, lambda name, step, rank: name != "last", 6)
        assert len(before) > 1
        assert (plans() - before).sum() == 1
