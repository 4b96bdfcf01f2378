"""What a save accepts, a restore returns: generated cases with CuPy arrays."""

from functools import partial

import pytest

pytest.importorskip("hypothesis")
from support import state_laws as laws

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("gpu", "known_awareness")]
scaled = pytest.mark.parametrize("scale", [pytest.param(1, marks=pytest.mark.gpu_sample), 8])


@scaled
def test_a_store_returns_what_it_has_accepted(scale):
    laws.check_on_all_ranks(laws.store_law, laws.store_cases(on_gpu=True), 20 * scale)


@scaled
def test_a_run_returns_what_it_has_accepted(scale):
    laws.check_on_all_ranks(laws.run_law, laws.run_cases(on_gpu=True), 15 * scale)


@scaled
def test_an_optimizer_continues_from_its_saved_state(scale):
    import cupy

    laws.check_on_all_ranks(partial(laws.optimizer_law, put=cupy.asarray), laws.optimizer_cases(), 2 * scale)
