"""All ranks of a full node, in one process: their results, the cache lines that they fetch, and their flags."""

import math

import numpy as np
import pytest
from soak.full_node import FullNode

from hpcdist.collectives.run.host.arguments import DONE

KIB = 1024
long, soak = pytest.mark.long, pytest.mark.soak


@pytest.mark.compiled
@pytest.mark.parametrize(
    ("ranks", "nbytes"),
    [
        (128, 64 * KIB),
        pytest.param(192, 64 * KIB, marks=soak),
        *(pytest.param(ranks, nbytes, marks=soak) for ranks in (128, 192) for nbytes in (256 * KIB, 1024 * KIB)),
    ],
)
@pytest.mark.limit(1200)
def test_all_reduce_crosses_each_boundary_about_once_per_direction(ranks, nbytes):
    node = FullNode(ranks, nbytes)
    engines = node.engines()
    for seed in range(4):
        node.inputs += seed
        assert set(engines.run(seed)) == {DONE}
        assert (node.outputs == node.inputs.sum(axis=0)).all()
    per_cache, per_socket = node.fetched()
    assert 1 <= per_cache <= 2.5
    assert 1 <= per_socket <= 1.5
    assert node.flag_reads() <= 7 * math.log2(ranks)


@pytest.mark.sampled
@long
@pytest.mark.compiled
@pytest.mark.parametrize("collective", ["allreduce", "reduce", "bcast", "reduce_scatter", "allgather"])
def test_flag_reads_grow_with_the_logarithm_of_the_ranks(collective):
    for ranks, nbytes in ((16, 4 * KIB), (16, 1024 * KIB), (128, 4 * KIB)):
        node = FullNode(ranks, nbytes, collective, root=5)
        assert node.flag_reads() <= 8 * math.log2(ranks)
        assert set(node.engines().run()) == {DONE}
        parts = node.inputs.reshape(ranks, ranks, -1)
        gathered = parts[np.arange(ranks), np.arange(ranks)].ravel()
        wanted = {"bcast": node.inputs[5], "allgather": gathered}.get(collective, node.inputs.sum(axis=0))
        for rank, output in enumerate(node.outputs):
            delivered = np.repeat(node.schedule.delivered_to(rank), wanted.size // node.schedule.chunks)
            assert (output == wanted * delivered).all()
