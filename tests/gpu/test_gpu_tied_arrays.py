"""Lists and dicts of CuPy arrays that share memory, in calls and in the optimizer."""

import pytest
from support.shared_memory_laws import CuPy, holds

pytestmark = pytest.mark.mpi


@pytest.mark.gpu_sample
def test_each_element_gets_its_sum_once(gpu, known_awareness):
    holds("calls", CuPy(), 15)


@pytest.mark.limit(1800)
@pytest.mark.parametrize(("law", "examples"), [("calls", 400), ("refusals", 40), ("steps", 100)])
def test_the_laws_hold_in_more_cases(gpu, known_awareness, law, examples):
    holds(law, CuPy(), examples)
