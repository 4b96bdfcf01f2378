"""The bits of float averages in host memory."""

import numpy as np
import pytest
from support.average_cases import assert_bits_of_the_scaled_sum

import hpcdist
from hpcdist.algorithms import ALLREDUCE

pytestmark = [pytest.mark.mpi, pytest.mark.extra_ranks(4, 7)]


@pytest.mark.parametrize("algorithm", ALLREDUCE)
def test_an_average_by_messages_has_the_bits_of_the_scaled_sum(comm, algorithm):
    options = {"algorithm": algorithm, "topology": [rank // 2 for rank in range(comm.size)]}
    for count, dtype, segment in ((2, "f4", None), (1001, "f8", 256), (5003, "f4", 64)):
        assert_bits_of_the_scaled_sum(comm, np.copy, np.copy, count, dtype, segment_nbytes=segment, **options)


@pytest.mark.parametrize("algorithm", ["shared:ring", "binary_blocks"])
@pytest.mark.parametrize("zero_copy", [False, True])
def test_so_has_a_large_one_between_rdma_nodes(comm, monkeypatch, algorithm, zero_copy):
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=2,nics=1")
    nodes = comm.Dup()

    def in_shared_memory(values):
        array = hpcdist.empty(values.size, values.dtype, nodes)
        array[:] = values
        return array

    put = in_shared_memory if zero_copy else np.copy
    assert_bits_of_the_scaled_sum(nodes, put, np.copy, 600_001, "f4", algorithm=algorithm)
    nodes.Free()
