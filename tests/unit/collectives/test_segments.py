"""Choice of segment sizes for synthetic network topologies."""

import re

import pytest
from mpi4py import MPI
from support.pages import ROOT

from hpcdist import algorithms
from hpcdist.collectives.agree.call_info import CallInfo
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.decide import LARGEST_MESSAGE, SEGMENTS, _segments
from hpcdist.device.paths import AWARE, HOST, PEER, STAGED
from hpcdist.schedule.segments import MAX_EAGER_BUFFER
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.transport.mpi import transport_of
from hpcdist.util.sizes import format_bytes

KIB, MIB = 1 << 10, 1 << 20
ONE, TWO = (0, 0, 0), (0, 0, 1)


def chosen(topology=TWO, path=HOST, nbytes=MIB, asked=None, eager_limit=60 * KIB, gbit=0, nics=0, call="allreduce"):
    """Return the (inter-node, intra-node) segment sizes for this configuration."""
    signature = Signature(call, nbytes // 4, "float32", "sum", "ring")
    info = CallInfo(signature, topology, topology, eager_limit, nics=nics, link_rate=gbit * 1e9 / 8)
    return _segments(info, "ring", path, asked)[:2]


@pytest.mark.parametrize("path", [HOST, STAGED, AWARE, PEER])
def test_default_segments_are_used_when_the_eager_limit_is_unknown(path):
    assert chosen(path=path, nbytes=64 * MIB, eager_limit=None) == (SEGMENTS[path],) * 2
    assert chosen(ONE, path=path, eager_limit=None) == (SEGMENTS[path],) * 2


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ({}, (60 * KIB, 4 * MIB)),
        ({"nbytes": MAX_EAGER_BUFFER}, (60 * KIB, 4 * MIB)),
        ({"nbytes": MAX_EAGER_BUFFER + 4}, (4 * MIB, 4 * MIB)),
        ({"eager_limit": 32 * MIB}, (4 * MIB, 4 * MIB)),
        ({"nbytes": 1 << 30, "gbit": 1}, (60 * KIB, 4 * MIB)),
        ({"nbytes": MIB // 4, "gbit": 100}, (60 * KIB, 4 * MIB)),
        ({"gbit": 10}, (4 * MIB, 4 * MIB)),
        ({"path": STAGED}, (MIB, MIB)),
        ({"path": STAGED, "nbytes": 1 << 30}, (4 * MIB, 4 * MIB)),
    ],
)
def test_eager_limit_applies_to_slow_links_and_small_buffers(case, expected):
    assert chosen(**case) == expected


@pytest.mark.parametrize(
    ("asked", "expected"),
    [
        (8 * KIB, (8 * KIB, 4 * MIB)),
        (16 * MIB, (16 * MIB, 16 * MIB)),
        (0, (LARGEST_MESSAGE, LARGEST_MESSAGE)),
        (1 << 40, (LARGEST_MESSAGE, LARGEST_MESSAGE)),
    ],
)
def test_requested_segment_size_applies_between_nodes_if_there_are_several(asked, expected):
    assert chosen(asked=asked) == expected
    assert chosen(ONE, asked=asked) == (expected[0],) * 2


@pytest.mark.parametrize("ranks", [2, 3, 6, 8, 13])
@pytest.mark.parametrize(("path", "nbytes"), [(HOST, 2 * MIB), (HOST, 25 * MIB), (AWARE, 25 * MIB)])
def test_a_usual_bucket_has_several_segments_per_chunk_on_rdma(ranks, path, nbytes):
    segment, _ = chosen(tuple(range(ranks)), path, nbytes, eager_limit=None, nics=1)
    assert 64 * KIB <= segment <= nbytes / ranks / 1.5


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ({"nbytes": 4 * KIB}, 64 * KIB),
        ({"nbytes": 1 << 30}, 512 * KIB),
        ({"nbytes": 4 * KIB, "path": AWARE}, MIB),
        ({"topology": ONE}, 4 * MIB),
        ({"call": "allgather"}, 4 * MIB),
        ({"asked": 4 * MIB}, 4 * MIB),
    ],
)
def test_limits_of_the_segments_on_rdma(case, expected):
    assert chosen(eager_limit=None, nics=1, **case)[0] == expected


def test_default_segment_sizes_match_the_docs():
    page = " ".join((ROOT / "docs/troubleshooting.md").read_text().split())
    for place, nbytes in (("host memory", chosen(eager_limit=None)[0]), ("slow TCP links", chosen(gbit=1)[0])):
        assert re.search(rf"{place} [^.]*?is (\d+ .iB)", page)[1] == format_bytes(nbytes)


def test_single_host_has_no_tcp_eager_limit():
    assert transport_of(MPI.COMM_WORLD).eager_limit is None


@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "allgather"])
@pytest.mark.parametrize("name", ["ring", "halving_doubling", "binary_blocks"])
def test_a_program_and_its_scratch_memory_do_not_grow_with_the_array(collective, name):
    schedule = getattr(algorithms, collective)(name, 6)
    small, large = (lower_unbound(schedule, 1, Sizes(count, 4, [15 * KIB] * 6)) for count in (2 * MIB, 1 << 30))
    assert small == large
    assert sum(len(stage.instructions) for stage in large.stages) < 500
    assert 4 * (large.work + large.inbox) <= 4 * MIB
