"""Executors refuse what they cannot run, and a run that has failed keeps its buffers and never runs again."""

import gc
import weakref

import numpy as np
import pytest
from support.graph_cases import mix
from support.thread_transport import ThreadWorld

from hpcdist import algorithms
from hpcdist.collectives.run.bind import BoundProgram
from hpcdist.collectives.run.host.arguments import Elements, TypedProgram
from hpcdist.collectives.run.host.executor import Executor
from hpcdist.errors import ArgumentError, GraphError
from hpcdist.graph.bound import BoundGraph
from hpcdist.graph.graph import Form, Graph
from hpcdist.graph.lower import lower as lower_graph
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.layout import Layout
from hpcdist.schedule.lower import lower
from hpcdist.schedule.reach import reach
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.transport import TransferError
from hpcdist.transport.members import Members

EXCHANGE = algorithms.recursive_doubling(2)


def two_transports():
    """Return the transports of two ranks, which the test's own thread drives in turn."""
    return ThreadWorld(2).run(lambda transport: transport)


def bind(transport, buffer, op="sum", **lowering):
    program = lower(EXCHANGE, transport.rank, ChunkMap.near_equal(EXCHANGE, buffer.size, 0), 1 << 20, **lowering)
    return BoundProgram(program, transport, buffer, op=op)


def assert_failed(program, cause):
    assert program.failed
    assert program.progress() is None
    for again in (program, program.start, program.test, program.wait):
        with pytest.raises(RuntimeError, match=f"this plan cannot run: its last run ended with {cause}"):
            again()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"op": "avg"}, "op='avg' requires a program lowered with average=True, got False"),
        ({"average": True}, "op='sum' requires a program lowered with average=False, got True"),
        ({"reachable": reach(EXCHANGE, [0, 1])}, "accesses other ranks' memory, but a transport carries only messages"),
    ],
    ids=["no division", "division", "direct access"],
)
def test_a_program_that_was_lowered_for_another_use_is_refused(arguments, message):
    with pytest.raises(ValueError, match=message):
        bind(two_transports()[0], np.zeros(4), **arguments)


def test_a_failure_to_start_ends_the_program(monkeypatch):
    def fail():
        raise MemoryError

    program = bind(two_transports()[0], np.zeros(4))
    monkeypatch.setattr(program, "_begin", fail)
    with pytest.raises(MemoryError):
        program.start()
    assert_failed(program, "MemoryError")


def test_a_failure_during_wait_ends_the_program():
    first, second = (bind(transport, np.zeros(4 + transport.rank)) for transport in two_transports())
    first.start()
    with pytest.raises(TransferError, match="rank 0 sent 32 bytes but 40 were expected"):
        second()
    with pytest.raises(TransferError, match="rank 1 sent 40 bytes but 32 were expected"):
        first.wait()
    assert_failed(first, "TransferError")


def test_a_polled_run_completes_when_the_late_rank_arrives():
    buffers = [np.full(4, 1.0), np.full(4, 2.0)]
    first, second = map(bind, two_transports(), buffers)
    first.run_polling(lambda position: second.test() if second.running else second.start())
    second.wait()
    np.testing.assert_array_equal(buffers, np.full((2, 4), 3.0))
    assert not first.running


def test_a_polled_run_that_is_abandoned_keeps_its_buffer_for_late_messages():
    def give_up(position):
        raise TimeoutError("rank 1 is late")

    buffer = np.zeros(4)
    kept = weakref.ref(buffer)
    program = bind(two_transports()[0], buffer)
    with pytest.raises(TimeoutError, match="rank 1 is late"):
        program.run_polling(give_up)
    assert_failed(program, "TimeoutError")
    program.free()
    del program, buffer
    gc.collect()
    assert kept() is not None


def test_a_graph_refuses_an_array_for_an_intermediate_buffer():
    graph = Graph("chain")
    x = graph.input("x", Form(Layout.sharded(4, [0]), (2,), np.int64))
    (hidden,) = graph.compute("first", mix, [x], x.form)
    graph.keep(*graph.compute("second", mix, [hidden], x.form))
    (transport,) = ThreadWorld(1).run(lambda transport: transport)
    with pytest.raises(GraphError, match=f"chain: {hidden.name} on device 0 is neither an input nor kept as an output"):
        BoundGraph(lower_graph(graph, 0), transport, arrays={(hidden.name, 0): np.zeros((4, 2), np.int64)})


class WithoutMessages(Members):
    """The first of two ranks that no MPI launcher has started."""

    rank = 0
    size = 2
    oversubscribed = False

    def allgather(self, item):
        return [item] * self.size


def test_ranks_without_mpi_refuse_a_program_that_sends_messages():
    code = lower_unbound(EXCHANGE, 0, Sizes(4, 8, [4, 4]), False, None, False)
    program = TypedProgram(code, Elements(8, np.dtype(float), "sum"), "allreduce", 1)
    executor = Executor(WithoutMessages(), tag=0, compiled=False)
    with pytest.raises(ArgumentError, match="allreduce sends messages, which needs an MPI launcher"):
        executor.load(program)
    assert executor.position() is None
