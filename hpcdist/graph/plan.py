"""Run computation graphs over MPI (`plan_graph`), and redistribute an array's rows over the ranks (`reshard`)."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import zip_longest

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.agree.signature import problem_of_memories
from hpcdist.collectives.plan.plan import drop
from hpcdist.collectives.run.progress_thread import background_progress
from hpcdist.device import Accelerator, accelerator_of, current_gpu
from hpcdist.device.buffers import address_of, problem_with_mask, problem_with_type
from hpcdist.device.foreign import as_array
from hpcdist.errors import AgreedError, ArgumentError, GraphError
from hpcdist.graph.bound import BoundGraph
from hpcdist.graph.graph import Form, Graph
from hpcdist.graph.lower import lower
from hpcdist.mpi.collective_errors import agree_on, format_rank_messages, gather_if_different, on_all, raise_together
from hpcdist.schedule.layout import Layout
from hpcdist.schedule.program import OpKind
from hpcdist.timeline.chrome import Event
from hpcdist.transport.mpi import transport_of


class GraphPlan:
    """A computation graph bound to a communicator, created by `plan_graph`, that can run many times.

    Call the plan to run it blocking, or use `start`, `test` and `wait`.

    Attributes:
        arrays: This rank's graph inputs and outputs, by (buffer name, device). Fill the inputs before running the
            graph, and read the outputs afterwards. Outputs are the buffers marked with `Graph.keep`.
    """

    def __init__(self, comm: MPI.Comm, bound: BoundGraph, tag: int) -> None:
        self._transport, self._bound, self._tag = transport_of(comm), bound, tag
        self.arrays = bound.arrays
        self.start, self.test, self.wait = bound.start, bound.test, bound.wait
        kinds = {op.kind for op in bound.program.operations}
        self._computes_and_sends = kinds >= {OpKind.COMPUTE, OpKind.SEND}
        self._dropping = weakref.finalize(bound, drop, self._transport, tag, bound.requests)
        self._dropping.atexit = False

    def __call__(self) -> None:
        """Run the graph and block until this rank's operations are complete.

        With MPI_THREAD_MULTIPLE, a progress thread advances messages while the graph's compute functions run.
        """
        with self._background_progress():
            self._bound()

    def record(self) -> list[Event]:
        """Run the graph once and record a timeline. Collective over the plan's communicator.

        Returns:
            The events of all ranks. Times are in seconds since the run began on the event's rank.
        """
        with self._background_progress():
            mine = self._bound.record()
        everywhere = self._transport.exchange(mine, "exchange their timelines")
        return [event for events in everywhere for event in events]

    def _background_progress(self) -> AbstractContextManager[object]:
        return background_progress(lambda: self._bound.computing) if self._computes_and_sends else nullcontext()

    def close(self) -> None:
        """Free the plan's requests and memory. Collective over the plan's communicator.

        A closed plan cannot run again, and closing it again has no effect. If a run failed on any rank, messages may
        still be in flight, so the failed run's memory and the plan's tag are not released.

        Raises:
            AgreedError: On all ranks, if the plan is still running on any rank.
        """
        if not self._dropping.alive:
            return
        running = self._bound.running and not self._bound.failed
        wrong = f"{self._bound.program.name} is still running and cannot be closed; call wait() first"
        states = self._transport.exchange((wrong if running else None, self._bound.failed), "close a plan")
        raise_together([problem for problem, _ in states])
        self._dropping.detach()
        self._bound.free()
        if not any(failed for _, failed in states):
            self._transport.return_tag(self._tag)


def plan_graph(
    comm: MPI.Comm,
    graph: Graph,
    placement: Sequence[int] | None = None,
    *,
    arrays: Mapping[tuple[str, int], NDArray] | None = None,
    epoch: int = 0,
    most_nbytes: float = float("inf"),
) -> GraphPlan:
    """Bind a computation graph to a communicator and return a plan that can run many times.

    Collective over `comm`.

    Args:
        comm: An mpi4py intracommunicator.
        graph: The graph. Must be the same on all ranks.
        placement: Rank of each graph device; several devices may share a rank. If None, device i is on rank i.
        arrays: This rank's arrays for the graph's inputs and outputs, by (buffer name, device). They are used without
            copying. Buffers without an entry are allocated. If any rank passes device arrays, the buffers of all ranks
            are on their GPUs, compute functions get CuPy arrays, and messages are staged through host memory.
        epoch: Membership epoch, incremented when the set of ranks changes. Messages from earlier epochs are dropped.
        most_nbytes: Memory limit for this rank, in bytes.

    Returns:
        The plan.

    Raises:
        AgreedError: On all ranks, if the graph cannot run on some rank or the ranks' arguments differ.
    """
    transport = transport_of(comm)

    def described() -> tuple[str, list[int]]:
        places = [int(rank) for rank in (graph.devices if placement is None else placement)]
        if wrong := [rank for rank in places if not 0 <= rank < comm.size]:
            raise ArgumentError(f"{graph.name} needs rank {wrong[0]}, but the communicator has {comm.size} ranks.")
        return str(graph), places

    def lowered() -> BoundGraph:
        program = lower(graph, comm.rank, None if placement is None else places, most_nbytes=most_nbytes)
        accelerator = _accelerator_for(given) if is_on_device else None
        _check_arrays(graph, given)
        return BoundGraph(program, transport, arrays=given, tag=tag, epoch=epoch, accelerator=accelerator)

    text, places = on_all(transport.comm, described)
    _require_same_graph(transport.comm, text)
    agree_on(transport.comm, {"placement": places, "epoch": epoch})
    given = on_all(transport.comm, lambda: {key: as_array(array) for key, array in (arrays or {}).items()})
    is_on_device = any(transport.exchange(any(map(accelerator_of, given.values())), "compare their kinds of memory"))
    tag = transport.take_tag()
    try:
        return GraphPlan(comm, on_all(transport.comm, lowered), tag)
    except AgreedError:
        transport.return_tag(tag)
        raise


def _accelerator_for(arrays: Mapping[tuple[str, int], NDArray]) -> Accelerator:
    """Return the current GPU. Raise GraphError unless it holds all `arrays`."""
    gpu = current_gpu()
    for (name, device), array in arrays.items():
        if accelerator_of(array) is not gpu:
            raise GraphError(f"{name} on device {device} must be on the current GPU, because the graph has GPU arrays.")
    return gpu


def _check_arrays(graph: Graph, arrays: Mapping[tuple[str, int], NDArray]) -> None:
    """Check the user's arrays for a graph: outputs must be writable and must not overwrite unrelated data.

    An output may share memory with another array only where both hold the same rows of the distributed array.

    Raises:
        GraphError: If either check fails, or an array has masked values.
    """
    placed = []  # (start address, end address, implied address of row 0, whether it is written, description)
    for (name, device), array in arrays.items():
        if not hasattr(array, "flags"):  # neither a NumPy nor a device array
            raise GraphError(problem_with_type(f"{name} on device {device}", array))
        if problem := problem_with_mask(f"{name} on device {device}", array):
            raise GraphError(problem)
        buffer = graph.buffers.get(name)
        if buffer is None or not array.size or array.shape[:1] != (buffer.form.layout.rows(device),):
            continue  # nothing to check, or `BoundGraph` rejects it later
        written, where = buffer.maker >= 0, f"{name} on device {device}"
        if written and isinstance(array, np.ndarray) and not array.flags.writeable:
            raise GraphError(f"{where} is an output, but the array given for it is read-only.")
        row = array.nbytes // len(array)
        for at, (_, start, stop) in buffer.form.layout.held(device):
            begin = address_of(array) + at * row
            placed.append((begin, begin + (stop - start) * row, begin - start * row, written, where))
    placed.sort()
    furthest = placed[:1]
    for part in placed[1:]:
        (before,) = furthest
        if part[0] < before[1] and part[2] != before[2] and (part[3] or before[3]):
            raise GraphError(f"{before[4]} and {part[4]} overlap in memory at different rows; pass separate arrays.")
        furthest = [max(before, part, key=lambda candidate: candidate[1])]


def _require_same_graph(comm: MPI.Intracomm, text: str) -> None:
    """Raise `ArgumentError` on all ranks if `text`, the printed form of a graph, differs between ranks."""
    texts = gather_if_different(comm, text.splitlines(), "graphs")
    for lines in zip_longest(*texts, fillvalue="(end of graph)"):
        if len(set(lines)) > 1:
            raise ArgumentError(f"the ranks have different graphs. {format_rank_messages(lines)}")


def reshard(comm: MPI.Comm, array: NDArray, before: Layout, after: Layout, *, out: NDArray | None = None) -> NDArray:
    """Redistribute the rows of a distributed array from one layout to another.

    Blocking and collective over `comm`.

    Args:
        comm: An mpi4py intracommunicator. The layouts refer to its ranks.
        array: This rank's rows under `before`, in the order that the layout lists them; zero rows if it holds none.
            The row shape and the dtype must be the same on all ranks. Device arrays are sent through host memory.
        before: Current layout.
        after: Target layout.
        out: Array for this rank's rows under `after`; may be `array` itself. If None, a new array is allocated.

    Returns:
        This rank's rows under `after`; zero rows if it holds none.

    Raises:
        AgreedError: On all ranks, if an array does not match its layout or the ranks' arguments differ.
    """
    rank = comm.rank

    def built() -> tuple[Graph, dict[tuple[str, int], NDArray], NDArray]:
        graph, rows = Graph("reshard"), as_array(array)
        if not hasattr(rows, "shape"):
            raise ArgumentError(f"array must be an array, got {type(array).__name__}")
        given = graph.input("array", Form(before, rows.shape[1:], rows.dtype))
        graph.keep(graph.move(given, after, name="moved"))
        shape = after.rows(rank), *rows.shape[1:]
        resharded = np.empty_like(rows, shape=shape, order="C") if out is None else as_array(out)
        if problem := problem_of_memories(rows, resharded):
            raise ArgumentError(problem)
        source = rows.copy() if np.may_share_memory(rows, resharded) else rows
        arrays = {("array", rank): source} if rank in before.ranks else {}
        return graph, arrays | ({("moved", rank): resharded} if rank in after.ranks else {}), resharded

    graph, arrays, result = on_all(transport_of(comm).comm, built)
    plan = plan_graph(comm, graph, arrays=arrays)
    plan()
    plan.close()
    return result if out is None else out
