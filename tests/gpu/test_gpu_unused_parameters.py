"""Codecs on device memory keep learning, lose no gradient and resume while parameters are unused."""

import gpus
import pytest
from support import unused_cases as cases

pytestmark = pytest.mark.mpi


def test_learning_continues_while_layers_are_frozen_and_afterwards(comm):
    cases.assert_learns_while_frozen_and_afterwards(comm, gpus.put, "topk")


@pytest.mark.parametrize("codec", [pytest.param("topk", marks=pytest.mark.gpu_sample), "levels", "onebit", "powersgd"])
def test_no_gradient_is_lost(comm, codec):
    cases.assert_loses_no_gradient(comm, gpus.put, codec, seed=1)


@pytest.mark.parametrize(("codec", "seed"), [("dgc:0.01", 1), ("blockwise8", 2)])
def test_a_run_resumes_bit_for_bit(comm, codec, seed):
    cases.assert_resumes_bit_for_bit(comm, gpus.put, codec, seed)
