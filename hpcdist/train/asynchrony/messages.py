"""Message types exchanged between workers and parameter servers."""

from __future__ import annotations

from typing import Any, NamedTuple

from numpy.typing import NDArray

AppliedVersion = tuple[int, int, int]  # (worker step, partition, version that the worker applied before that step)
Buffers = dict[str, NDArray[Any]]  # of a model, by name


class WorkerUpdate(NamedTuple):
    """A worker's gradient or parameter delta for one partition, sent to the server that owns the partition.

    Attributes:
        worker: Number of the sending worker.
        number: Sequence number of this worker's updates of this partition, starting at 1. Number 0 carries no data and
            only requests the newest version.
        part: Index of the parameter partition.
        version: Version of the partition from which the worker started.
        step: Total number of local steps that the worker has taken.
        steps: Local steps since the previous update.
        samples: Samples processed since the previous update.
        loss: Loss summed over those samples.
        correct: Number of those samples that were classified correctly.
        took: Versions that the worker has applied since its last message to this server.
        change: The gradient or parameter delta, as float32 values or encoded by a codec.
        buffers: For the first partition, the model's buffers that have changed since the last reply.
        client_size: The number of samples that the worker's federated client owns, or 0 without one.
        unused: If `change` is a gradient, the parameters that have got none.
    """

    worker: int
    number: int
    part: int
    version: int = 0
    step: int = 0
    steps: int = 0
    samples: int = 0
    loss: float = 0.0
    correct: float = 0.0
    took: tuple[AppliedVersion, ...] = ()
    change: NDArray[Any] | None = None
    buffers: Buffers | None = None
    client_size: int = 0
    unused: frozenset[str] = frozenset()


class Answer(NamedTuple):
    """A server's reply to an update, carrying the newest version of a parameter partition.

    Attributes:
        worker: Number of the worker that receives the reply.
        part: Index of the parameter partition.
        version: Version of the partition, which is the number of merges so far.
        seen: Total number of samples in those merges.
        since: Version to which the deltas in `contents` apply, or -1 if `contents` holds the full values.
        contents: One encoded delta per version after `since`, or a single array of the full values.
        buffers: For the first partition, the model's buffers that have left their initial values.
    """

    worker: int
    part: int
    version: int
    seen: int
    since: int
    contents: tuple[NDArray[Any], ...]
    buffers: Buffers | None = None


class Complete(NamedTuple):
    """Notice from a server to all non-server ranks that training of the parameter partition `part` has finished."""

    part: int


class Leave(NamedTuple):
    """Notice from a worker or spare rank to all servers that the rank has finished."""


class Stop(NamedTuple):
    """Request from any rank to all servers to stop training early and save the current state."""


class Join(NamedTuple):
    """Request from the first parameter server to a spare rank to replace a failed worker with worker `worker`."""

    worker: int


class Line(NamedTuple):
    """One line of the log from which training can be replayed. Servers send it to the first server, which writes it."""

    text: str


class Notice(Line):
    """A line for the user, and not for the decision log."""


class PartitionSnapshot(NamedTuple):
    """A copy of one parameter partition's state, sent to the first server rank for evaluation and checkpointing.

    Attributes:
        part: Index of the parameter partition.
        seen: Number of samples merged when the snapshot was taken.
        version: Version of the partition.
        last: Whether this is the partition's final state.
        arrays: The values (key "parameters"), the optimizer state and, with a codec, the workers' copy (key "known").
        missed: For each layer with a part in this partition, the number of merges that have left it out.
        buffers: For the first partition, the model's buffers that have left their initial values.
    """

    part: int
    seen: int
    version: int
    last: bool
    arrays: dict[str, NDArray[Any]]
    missed: dict[str, int]
    buffers: Buffers | None = None
