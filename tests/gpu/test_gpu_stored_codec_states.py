"""An optimizer's state from before a method was corrected loses no value on a GPU."""

import gpus
import pytest
from mpi4py import MPI
from support import stored_codec_cases as cases

pytestmark = pytest.mark.mpi(min_size=2)
COMM = MPI.COMM_WORLD


@pytest.mark.parametrize("stored", ["0.8.0/own-loops/numpy-onebit", "0.10.0/own-loops/numpy-old-onebit"])
def test_a_released_residual_of_onebit_is_reordered(shared, stored):
    cases.assert_a_released_residual_is_reordered(COMM, gpus.put, shared, stored)


def test_a_residual_of_onebit_returns_to_its_own_weights(shared):
    cases.assert_a_residual_returns_to_its_own_weights(COMM, gpus.put, shared)


@pytest.mark.parametrize("is_nested", [False, True])
def test_powersgd_draws_missing_directions_and_keeps_its_residual(shared, is_nested):
    cases.assert_missing_directions_are_drawn(COMM, gpus.put, shared, is_nested)


@pytest.mark.parametrize("name", ["codec/lost", cases.NEW_DIRECTIONS])
def test_an_incomplete_state_is_refused(shared, name):
    cases.assert_an_incomplete_state_is_refused(COMM, gpus.put, shared, name)
