"""The collectives of a group that spans several nodes and has no MPI.

A reduction first goes through each node's shared memory, so that Gloo carries one array per node. Data that is only
moved goes through Gloo directly.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from hpcdist.adapters.backend.gloo import Gloo
from hpcdist.algorithms import is_reproducible
from hpcdist.collectives.agree.arguments import Arguments
from hpcdist.collectives.agree.signature import REDUCING, Signature, compare
from hpcdist.collectives.run.averaged import reduce_canonically
from hpcdist.collectives.run.host.programs import identity_of
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import raise_together
from hpcdist.schedule.layout import near_equal

OPERATORS = {"sum": "SUM", "avg": "SUM", "prod": "PRODUCT", "min": "MIN", "max": "MAX"}
OPERATORS |= {"band": "BAND", "bor": "BOR", "bxor": "BXOR"}
WIDENED = ("bool", "int16", "uint16", "uint32")  # Gloo reduces these as int64


class GlooCalls:
    """Runs collectives on flat arrays.

    Args:
        everyone: All ranks.
        leaders: The first rank of each node, or None on the other ranks.
        on_node: Runs a collective among the ranks of this node, or is None if this rank is alone there.
        timeout: Returns the timeout of the running collective.
    """

    def __init__(
        self,
        everyone: Gloo,
        leaders: Gloo | None,
        on_node: Callable[[Arguments], None] | None,
        timeout: Callable[[], timedelta],
    ) -> None:
        self._everyone, self._leaders, self._on_node, self._timeout = everyone, leaders, on_node, timeout
        self._rank, self._size = everyone.rank, everyone.size

    def run(self, given: Arguments) -> None:
        """Run a collective, after checking that all ranks make the same call. Gloo would crash or hang otherwise.

        Raises:
            ArgumentError: On all ranks, if their calls differ.
        """
        signature = self._signature(given)
        if not self._all_have(identity_of(signature)):
            compare(self._everyone.allgather(signature, range(self._size)))
        if is_reproducible(given.algorithm):
            self._reduce_in_canonical_order(given)
        elif given.collective in REDUCING:
            self._reduce(given)
        elif given.collective == "bcast":
            options = self._options(dist.BroadcastOptions, rootRank=given.root)
            self._everyone.wait(self._everyone.group.broadcast([_tensor(given.buffer)], options))
        elif given.collective != "barrier":
            self._move(given)

    def _signature(self, given: Arguments) -> Signature:
        collective, buffer, out, op, algorithm, root, counts, _ = given
        if collective == "barrier":
            return Signature(collective, 0, "uint8", op, algorithm)
        if collective == "alltoall" and counts:
            return Signature(collective, 0, "uint8", op, algorithm, counts="different on each rank")
        array = out if collective == "scatter" else buffer
        has_part = collective in ("scatter", "gather", "allgather")
        count = sum(counts) if counts else array.size * (self._size if has_part else 1)
        return Signature(collective, count, array.dtype.name, op, algorithm, root, counts=counts and tuple(counts))

    def _options(self, kind: Any, **values: Any) -> Any:
        options = kind()
        for name, value in {"timeout": self._timeout(), **values}.items():
            setattr(options, name, value)
        return options

    def _allreduce(self, gloo: Gloo, tensor: torch.Tensor, op: str) -> None:
        options = self._options(dist.AllreduceOptions, reduceOp=getattr(dist.ReduceOp, OPERATORS[op]))
        gloo.wait(gloo.group.allreduce([tensor], options))

    def _all_have(self, number: int) -> bool:
        extremes = np.array([number, -number], np.int64)
        self._combine(extremes, "max")
        return bool(extremes[0] == -extremes[1])

    # --- reductions ---

    def _combine(self, array: NDArray, op: str) -> None:
        """All-reduce an array of a dtype that Gloo has, in place."""
        if self._on_node:
            self._on_node(Arguments("reduce", array, None, op))
        if self._leaders:
            self._allreduce(self._leaders, _tensor(array), op)
        if self._on_node:
            self._on_node(Arguments("bcast", array.view(np.uint8), None))

    def _reduce(self, given: Arguments) -> None:
        collective, buffer, out, op, _, root, counts, _ = given
        dtype, is_in_place = buffer.dtype, collective == "allreduce" or (collective == "reduce" and self._rank == root)
        if dtype.name == "uint64" or (dtype.kind == "c" and op == "prod"):
            raise ArgumentError(f"{op} of {dtype} across nodes needs an MPI launcher, because Gloo does not have it")
        wide = dtype
        if dtype.name in WIDENED or (op == "avg" and dtype.itemsize < 8 and dtype != np.float32):
            wide = np.dtype(np.int64 if dtype.kind in "biu" else np.float32)
        total = buffer.astype(wide, copy=not is_in_place)
        if total.size:
            self._combine(total.view(total.real.dtype) if dtype.kind == "c" else total, "sum" if op == "avg" else op)
        if op == "avg":
            (np.floor_divide if wide.kind in "iu" else np.divide)(total, self._size, out=total)
        if collective == "reduce_scatter":
            first = sum(counts[: self._rank]) if counts else self._rank * out.size
            np.copyto(out, total[first : first + out.size], casting="unsafe")
        elif is_in_place and total is not buffer:
            np.copyto(buffer, total, casting="unsafe")

    def _reduce_in_canonical_order(self, given: Arguments) -> None:
        """Send each rank its part of all arrays, let it reduce that part, and collect the results."""
        collective, buffer, out, op, _, root, counts, _ = given
        size, rank = self._size, self._rank
        counts = counts or np.diff(near_equal(buffer.size, size)).tolist()
        nbytes, parts = [count * buffer.itemsize for count in counts], np.empty((size, counts[rank]), buffer.dtype)
        self._exchange(buffer.view(np.uint8), nbytes, parts.reshape(-1).view(np.uint8), [nbytes[rank]] * size)
        own = reduce_canonically(parts, op)
        if collective == "reduce_scatter":
            np.copyto(out, own)
            return
        receivers = range(size) if collective == "allreduce" else [root]
        sent = [own.nbytes * (other in receivers) for other in range(size)]
        target, received = (buffer, nbytes) if rank in receivers else (own[:0], [0] * size)
        self._exchange(np.tile(own, len(receivers)).view(np.uint8), sent, target.view(np.uint8), received)

    # --- moving data ---

    def _move(self, given: Arguments) -> None:
        """Run an all-gather, a gather, a scatter or an all-to-all."""
        collective, buffer, out, _, _, root, counts, out_counts = given
        size, nothing = self._size, np.empty(0, np.uint8)
        if collective == "allgather" and not counts:
            options = self._options(dist.distributed_c10d.AllgatherOptions)
            parts = list(_tensor(out).view(size, buffer.size))
            self._everyone.wait(self._everyone.group.allgather([parts], [_tensor(buffer)], options))
        elif collective == "allgather":
            self._exchange(np.tile(buffer, size), [buffer.size] * size, out, counts)
        elif collective == "alltoall":
            if counts:
                self._compare_counts(counts, out_counts)
            self._exchange(buffer, counts or [buffer.size // size] * size, out, out_counts or [out.size // size] * size)
        else:
            part = (buffer if collective == "gather" else out).size
            with_root, of_root = [part * (rank == root) for rank in range(size)], [part * (self._rank == root)] * size
            sent, received = (with_root, of_root) if collective == "gather" else (of_root, with_root)
            self._exchange(nothing if buffer is None else buffer, sent, nothing if out is None else out, received)

    def _exchange(self, source: NDArray, sent: Sequence[int], target: NDArray, received: Sequence[int]) -> None:
        options, group = self._options(dist.AllToAllOptions), self._everyone.group
        self._everyone.wait(group.alltoall_base(_tensor(target), _tensor(source), received, sent, options))

    def _compare_counts(self, counts: Sequence[int], out_counts: Sequence[int]) -> None:
        arriving, ones = np.empty(self._size, np.int64), [1] * self._size
        self._exchange(np.array(counts, np.int64), ones, arriving, ones)
        is_wrong = arriving.tolist() != list(out_counts)
        self._combine(any_wrong := np.array([is_wrong], np.int64), "max")
        if any_wrong[0]:
            problem = f"the ranks' counts do not match: it expects {out_counts} bytes, but is sent {arriving.tolist()}"
            raise_together(self._everyone.allgather(problem if is_wrong else None, range(self._size)), ArgumentError)


def _tensor(array: NDArray) -> torch.Tensor:
    if array.dtype.name == "bfloat16":  # NumPy has no such dtype of its own
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)
