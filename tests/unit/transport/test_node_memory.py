"""Shared memory is set up through any all-gather of bytes: here between threads, without MPI."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

from hpcdist.transport import node_memory

NODES = [[0, 2, 3], [1]]


def share_all(refusing=None):
    together, slots = threading.Barrier(4), [b""] * 4

    def share(rank):
        def allgather(message):
            slots[rank] = message
            together.wait()
            found = list(slots)
            together.wait()
            return found

        members = next(each for each in NODES if rank in each)
        return node_memory.share(allgather, rank, members, 100, "a test", "no" if rank == refusing else None)

    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(share, range(4)))


def test_the_ranks_of_each_node_map_the_same_memory_and_keep_no_descriptor():
    descriptors = len(os.listdir("/proc/self/fd"))
    found = share_all()
    assert len(os.listdir("/proc/self/fd")) == descriptors
    assert len({each.token for each in found}) == 1
    found[2].block.segment(0)[:] = 7
    assert [int(each.block.segment(0)[-1]) for each in found] == [7, 0, 7, 7]
    assert not found[0].block.segment(1).any()
    kept = found[3].block.segment(0)
    del found
    assert (kept == 7).all()


def test_a_refusal_reaches_every_node():
    assert [(each.block, each.problems) for each in share_all(refusing=3)] == [(None, [None, None, None, "no"])] * 4


def test_a_descriptor_that_cannot_be_sent_fails_without_waiting(monkeypatch):
    send = node_memory._send
    monkeypatch.setattr(node_memory, "_send", lambda channel, descriptor, *rest: send(channel, -1, *rest))
    for each in share_all():
        assert each.block is None
        assert ["not delivered" in (problem or "") for problem in each.problems] == [False, False, True, True]
