"""Lists and dicts of CUDA tensors that share memory."""

import pytest
from support.shared_memory_laws import PyTorch, holds

pytestmark = pytest.mark.mpi


@pytest.mark.limit(1800)
def test_each_element_gets_its_sum_once(gpu, known_awareness):
    holds("calls", PyTorch("cuda"), 100)
