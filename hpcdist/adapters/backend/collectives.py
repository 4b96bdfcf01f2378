"""Blocking collectives on tensors. Contiguous tensors are used in place, and the others through a copy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from hpcdist.adapters.backend.link import Link
from hpcdist.adapters.backend.tensors import has_read_only_pages, numpy_dtype, readable, view, writable, write
from hpcdist.algorithms import REPRODUCIBLE, is_reproducible
from hpcdist.collectives.agree.arguments import Arguments

Counts = Sequence[int] | None


class TensorCollectives:
    """The collectives of one group. Data that is only moved is sent as bytes, so it may have any dtype.

    Args:
        link: The ranks.
        algorithm: The all-reduce algorithm; see `hpcdist.plan`. "reproducible" applies to the other reductions too.
        on_gpu: Whether the link takes CuPy arrays. Otherwise CUDA tensors are copied to the host and back.
    """

    def __init__(self, link: Link, algorithm: str = "auto", on_gpu: bool = False) -> None:
        self.on_gpu = on_gpu
        self._may_use_rdma = link.may_use_rdma
        self._run, self.algorithm = link.run, algorithm
        self.algorithm_of_others = REPRODUCIBLE if is_reproducible(algorithm) else "auto"
        self.rank, self.size = link.rank, link.size

    def _readable(self, tensor: Tensor) -> Tensor:
        data = readable(tensor, self.on_gpu)
        return data.detach().clone() if self._may_use_rdma and has_read_only_pages(data) else data

    def _writable(self, tensor: Tensor) -> Tensor:
        return writable(tensor, self.on_gpu)

    def _space_for(self, parts: Sequence[Tensor]) -> Tensor:
        device = parts[0].device if self.on_gpu else "cpu"
        return torch.empty(sum(each.numel() for each in parts), dtype=parts[0].dtype, device=device)

    # --- reductions ---

    def allreduce(self, tensor: Tensor, op: str, factor: Any = None) -> None:
        """Reduce `tensor`, times any `factor`, over all ranks, in place. A sparse tensor supports "sum" and "avg"."""
        if factor is not None:
            with torch.inference_mode():
                tensor.data.mul_(factor)
        if tensor.is_sparse:
            self._allreduce_sparse(tensor, op)
            return
        data = readable(tensor, self.on_gpu)
        self._run(Arguments("allreduce", view(data, numpy_dtype(data)), None, op, self.algorithm))
        write(tensor, data)

    def _allreduce_sparse(self, tensor: Tensor, op: str) -> None:
        own = tensor.detach().cpu().coalesce()
        shapes = torch.empty((self.size, 1 + own.dim()), dtype=torch.int64, device="cpu")
        self.allgather(shapes, torch.tensor([own._nnz(), *own.shape], device="cpu"))
        if (shapes[:, 1:] != shapes[0, 1:]).any():
            raise RuntimeError(f"the ranks' sparse tensors must have one shape, got {shapes[:, 1:].tolist()}")
        lengths = shapes[:, 0].tolist()
        indices, values = (self._concatenate(rows, lengths) for rows in (own.indices().T, own.values()))
        total = torch.sparse_coo_tensor(indices.T, values, own.shape, device="cpu", check_invariants=False).coalesce()
        with torch.no_grad():
            tensor.copy_(total / self.size if op == "avg" else total)

    def _concatenate(self, rows: Tensor, lengths: Sequence[int]) -> Tensor:
        whole = rows.new_empty((sum(lengths), *rows.shape[1:]))
        self.allgather(whole, rows, [length * rows.shape[1:].numel() for length in lengths])
        return whole

    def allreduce_many(self, tensors: Sequence[Tensor], op: str) -> None:
        """All-reduce several tensors in place, with one call for the dense tensors of each dtype."""
        for dtype in dict.fromkeys(each.dtype for each in tensors):
            alike = [each for each in tensors if each.dtype == dtype]
            if len(alike) == 1 or any(each.is_sparse for each in alike):
                for each in alike:
                    self.allreduce(each, op)
            else:
                whole = _joined(alike)
                self.allreduce(whole, op)
                _distribute(whole, alike)

    def reduce(self, tensor: Tensor, op: str, root: int) -> None:
        """Reduce `tensor` over all ranks into that of `root`. The other ranks' tensors are left unchanged."""
        data = self._readable(tensor)
        self._run(Arguments("reduce", view(data, numpy_dtype(data)), None, op, self.algorithm_of_others, root))
        if self.rank == root:
            write(tensor, data)

    def reduce_scatter(self, out: Tensor, whole: Tensor, op: str, counts: Counts = None, factor: Any = None) -> None:
        """Reduce `whole`, times any `factor`, over all ranks, and write this rank's part to `out`."""
        if factor is not None:
            whole = whole.detach() * factor
        target, dtype = self._writable(out), numpy_dtype(out)
        first = sum(counts[: self.rank]) if counts else self.rank * out.numel()
        source = _apart(self._readable(whole), target, -first)
        self._run(
            Arguments(
                "reduce_scatter", view(source, dtype), view(target, dtype), op, self.algorithm_of_others, counts=counts
            )
        )
        write(out, target)

    def reduce_scatter_list(self, out: Tensor, parts: Sequence[Tensor], op: str) -> None:
        """Reduce `parts[r]` over all ranks into the `out` of rank r. The parts may differ in size."""
        self.reduce_scatter(out, _joined(parts), op, _unequal_counts(parts))

    # --- moving data ---

    def broadcast(self, tensor: Tensor, root: int) -> None:
        """Overwrite `tensor` with that of `root`."""
        data = self._readable(tensor) if self.rank == root else self._writable(tensor)
        self._run(Arguments("bcast", view(data), None, root=root))
        if self.rank != root:
            write(tensor, data)

    def broadcast_many(self, tensors: Sequence[Tensor], root: int) -> None:
        """Broadcast several tensors, with one call for each dtype."""
        for dtype in dict.fromkeys(each.dtype for each in tensors):
            alike = [each for each in tensors if each.dtype == dtype]
            whole = _joined(alike)
            self.broadcast(whole, root)
            if self.rank != root:
                _distribute(whole, alike)

    def allgather(self, whole: Tensor, part: Tensor, counts: Counts = None) -> None:
        """Concatenate the `part` of all ranks in `whole`. `part` may be a view of its place there."""
        target = self._writable(whole)
        first = sum(counts[: self.rank]) if counts else self.rank * part.numel()
        source = _apart(self._readable(part), target, first)
        self._run(Arguments("allgather", view(source), view(target), counts=_in_bytes(counts, part)))
        write(whole, target)

    def allgather_list(self, parts: Sequence[Tensor], part: Tensor) -> None:
        """Copy the `part` of rank r to `parts[r]` on all ranks. The parts may differ in size."""
        whole = self._space_for(parts)
        self.allgather(whole, part, _unequal_counts(parts))
        _distribute(whole, parts)

    def gather(self, parts: Sequence[Tensor], part: Tensor, root: int) -> None:
        """Copy the `part` of rank r to `parts[r]` on `root`. The other ranks pass no `parts`."""
        source, whole = self._readable(part), self._space_for(parts) if parts else None
        self._run(Arguments("gather", view(source), None if whole is None else view(whole), root=root))
        if whole is not None:
            _distribute(whole, parts)

    def scatter(self, out: Tensor, parts: Sequence[Tensor], root: int) -> None:
        """Copy `parts[r]` of `root` to the `out` of rank r. The other ranks pass no `parts`."""
        target, whole = self._writable(out), self._readable(_joined(parts)) if parts else None
        self._run(Arguments("scatter", None if whole is None else view(whole), view(target), root=root))
        write(out, target)

    def alltoall(self, out: Tensor, whole: Tensor, counts: Counts = None, out_counts: Counts = None) -> None:
        """Send the r-th part of `whole` to rank r, and concatenate the received parts in `out`."""
        target = self._writable(out)
        source = _apart(self._readable(whole), target)
        sent, received = _in_bytes(counts, whole), _in_bytes(out_counts, out)
        self._run(Arguments("alltoall", view(source), view(target), counts=sent, out_counts=received))
        write(out, target)

    def alltoall_list(self, outs: Sequence[Tensor], parts: Sequence[Tensor]) -> None:
        """Send `parts[r]` to rank r, and receive `outs[r]` from it."""
        received = self._space_for(outs)
        self.alltoall(received, _joined(parts), [each.numel() for each in parts], [each.numel() for each in outs])
        _distribute(received, outs)

    def barrier(self) -> None:
        """Wait for all ranks."""
        self._run(Arguments("barrier", None, None))


def _apart(source: Tensor, target: Tensor, in_place_at: int | None = None) -> Tensor:
    """Return `source`, or a copy if it overlaps `target` without starting at that one's element `in_place_at`."""
    offset = source.data_ptr() - target.data_ptr()
    if -source.nbytes < offset < target.nbytes and offset / source.element_size() != in_place_at:
        return source.detach().clone()
    return source


def _joined(parts: Sequence[Tensor]) -> Tensor:
    return torch.cat([each.detach().reshape(-1) for each in parts])


def _distribute(whole: Tensor, parts: Sequence[Tensor]) -> None:
    for part, values in zip(parts, whole.split([each.numel() for each in parts]), strict=True):
        write(part, values)


def _unequal_counts(parts: Sequence[Tensor]) -> Counts:
    counts = [each.numel() for each in parts]
    return counts if len(set(counts)) > 1 else None


def _in_bytes(counts: Counts, tensor: Tensor) -> Counts:
    return counts and [count * tensor.element_size() for count in counts]
