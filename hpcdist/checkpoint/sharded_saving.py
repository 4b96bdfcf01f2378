"""Decide which rank writes which rows of the sharded arrays, and check that copies of the same data are equal."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import xxhash
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.checkpoint.host import Joined, in_host, raw
from hpcdist.checkpoint.layout import PIECE, ArraySpec, rows
from hpcdist.checkpoint.regular import Regular, find_regular, own_shapes
from hpcdist.checkpoint.shards import Range, Shard, separate
from hpcdist.checkpoint.spreading import spread_bytes
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import on_all

WRAP_OR_BROADCAST = (
    "if each rank has its own, wrap it in hpcdist.checkpoint.PerRank or Sharded. If one rank's values will do, as for "
    "BatchNorm's statistics, broadcast them first"
)


class _Segment(NamedTuple):
    """A range of elements that the same ranks hold, and the one among them that writes it."""

    start: int
    stop: int
    holders: list[int]
    writer: int


class ShardedWrites(NamedTuple):
    """How the sharded arrays of one save are written.

    Attributes:
        shapes: Shape and dtype of each whole array.
        ranges: For each rank, the ranges of rows that it writes of each array that is not regular.
        rows: This rank's rows of each array.
        regular: The arrays whose parts follow a formula.
    """

    shapes: dict[str, ArraySpec]
    ranges: dict[int, dict[str, list[Range]]]
    rows: dict[str, Joined]
    regular: Regular = MappingProxyType({})


def declared_by_all(
    comm: MPI.Intracomm, shards: Mapping[str, Shard]
) -> tuple[dict[str, ArraySpec], dict[str, list[tuple[int, Range]]]]:
    """Return the shape and dtype of all ranks' sharded arrays, and each array's (rank, range) pairs. Collective."""
    own = {name: (ArraySpec(tuple(each.shape), each.dtype.str), each.ranges) for name, each in shards.items()}
    shapes: dict[str, ArraySpec] = {}
    held: dict[str, list[tuple[int, Range]]] = defaultdict(list)
    for rank, arrays in enumerate(comm.allgather(own)):
        for name, (spec, ranges) in arrays.items():
            if (first := shapes.setdefault(name, spec)) != spec:
                raise ArgumentError(f"{name} is {_text(spec)} on rank {rank}, but {_text(first)} on a lower rank")
            held[name] += [(rank, each) for each in ranges if each[0] < each[1]]
    return shapes, held


def _text(spec: ArraySpec) -> str:
    return f"{spec.dtype}{list(spec.shape)}"


def plan_writes(comm: MPI.Intracomm, shards: Mapping[str, Shard], check: bool) -> ShardedWrites:
    """Assign each row of the sharded arrays to one writer. Collective.

    Raises:
        ArgumentError: On all ranks, if no rank holds some element, or if `check` is true and copies differ.
    """
    regular = find_regular(comm, shards)
    others = _plan_by_ranges(comm, {name: each for name, each in shards.items() if name not in regular}, check)
    if not regular:
        return others
    if check:
        _refuse_different_copies(comm, regular, shards)

    def joined(name: str, shape: tuple[int, ...]) -> Joined:
        parts = [np.ravel(in_host(shards[name].values))] if name in shards else []
        return Joined(parts, shape, np.dtype(regular[name].spec.dtype))

    own = on_all(comm, lambda: {name: joined(name, shape) for name, shape in own_shapes(regular, comm.rank).items()})
    shapes = {name: each.spec for name, each in regular.items()}
    return ShardedWrites(others.shapes | shapes, others.ranges, others.rows | own, regular)


def _refuse_different_copies(comm: MPI.Intracomm, regular: Regular, shards: Mapping[str, Shard]) -> None:
    """Compare one checksum per rank for each way of dividing, and the arrays themselves only to name a difference."""
    groups: dict[str, dict[str, Any]] = defaultdict(dict)
    for name, (_, split, _) in regular.items():
        if split.parts < comm.size and name in shards and shards[name].values.size:
            part = f"part {split.part_of(comm.rank)} of {split.parts}"
            groups[f"{part}, {split.stride} apart"][f"{part} of {name}"] = shards[name].values
    checksums = on_all(
        comm, lambda: {key: np.array([*map(checksum_of, each.values())], "u8") for key, each in groups.items()}
    )
    try:
        refuse_differences(comm, checksums)
    except ArgumentError:
        refuse_differences(comm, {name: values for each in groups.values() for name, values in each.items()})
        raise


def _plan_by_ranges(comm: MPI.Intracomm, shards: Mapping[str, Shard], check: bool) -> ShardedWrites:
    """Plan any sharding, from all ranks' ranges of all arrays.

    A row that is split between ranks goes to the writer of its first element, and the others send it their parts.
    """
    shapes, held = declared_by_all(comm, shards)
    if not shapes:
        return ShardedWrites({}, {}, {})
    segments = {name: _segments(name, shapes[name], held[name], turn) for turn, name in enumerate(shapes)}
    host = on_all(comm, lambda: {name: _HostShard(each) for name, each in shards.items()})
    if check:
        copies = ((name, each) for name in shapes for each in segments[name] if len(each.holders) > 1)
        mine = [(name, *each[:2]) for name, each in copies if comm.rank in each.holders]
        refuse_differences(comm, {f"{name}[{start}:{stop}]": host[name].get(start, stop) for name, start, stop in mine})
    ranges: dict[int, dict[str, list[Range]]] = defaultdict(lambda: defaultdict(list))
    outgoing: list[dict[tuple[str, int], NDArray]] = [{} for _ in range(comm.size)]
    for name, spec in shapes.items():
        row, owner = math.prod(spec.shape[1:]), 0
        if not segments[name]:
            ranges[0][name].append((0, rows(spec)))
        for start, stop, _, writer in segments[name]:
            first, end = -(-start // row), -(-stop // row)
            if start % row and writer == comm.rank:
                outgoing[owner][name, start] = host[name].get(start, min(stop, first * row))
            if first < end:
                ranges[owner := writer][name].append((first, end))
    received = {key: part for each in comm.alltoall(outgoing) for key, part in each.items()}
    own = {}
    for name, row_ranges in ranges.get(comm.rank, {}).items():
        shape, dtype = shapes[name]
        row, starts, parts = math.prod(shape[1:]), [each.start for each in segments[name]], []
        for first, end in row_ranges if segments[name] else ():
            parts.append(
                host[name].get(first * row, min(end * row, segments[name][bisect_right(starts, first * row) - 1].stop))
            )
            parts += [
                received[name, at] for at in starts[bisect_right(starts, first * row) : bisect_left(starts, end * row)]
            ]
        height = sum(end - first for first, end in row_ranges)
        own[name] = Joined(parts, (height, *shape[1:]) if shape else (), np.dtype(dtype))
    return ShardedWrites(shapes, {rank: dict(each) for rank, each in ranges.items()}, own)


def _segments(name: str, spec: ArraySpec, held: Sequence[tuple[int, Range]], turn: int) -> list[_Segment]:
    """Cut an array wherever a rank's range begins or ends. `turn` rotates the writer among equal holders."""
    cuts = sorted({0, math.prod(spec.shape), *(end for _, ends in held for end in ends)})
    holders: list[list[int]] = [[] for _ in cuts[1:]]
    for rank, (start, stop) in held:
        for each in holders[bisect_left(cuts, start) : bisect_left(cuts, stop)]:
            each.append(rank)
    found = []
    for (start, stop), ranks in zip(pairwise(cuts), holders, strict=True):
        if not ranks:
            raise ArgumentError(f"no rank holds the elements {start} to {stop - 1} of {name}, {_text(spec)}")
        found.append(_Segment(start, stop, ranks, ranks[turn % len(ranks)]))
    return found


class _HostShard:
    """A shard in host memory, indexed by the element numbers of the whole array."""

    def __init__(self, shard: Shard) -> None:
        on_host = Shard(np.asarray(in_host(shard.values), order="C"), shard.shape, shard.ranges)
        self._parts = sorted((part for part in on_host.parts() if part[0] < part[1]), key=lambda part: part[0])

    def get(self, start: int, stop: int) -> NDArray:
        first, _, values = self._parts[bisect_right(self._parts, start, key=lambda part: part[0]) - 1]
        return values[start - first : stop - first]


def refuse_differences(comm: MPI.Intracomm, arrays: Mapping[str, Any], advice: str = WRAP_OR_BROADCAST) -> None:
    """Raise ArgumentError on all ranks if two ranks have different values under one name. Collective."""
    if comm.size == 1:
        return
    reports = comm.gather(on_all(comm, lambda: {name: checksum_of(each) for name, each in arrays.items()})) or []
    first: dict[str, tuple[int, int]] = {}
    problems = (
        f"{name} differs between rank {first[name][0]} and rank {rank}, but is saved as one array; {advice}"
        for rank, checksums in enumerate(reports)
        for name, checksum in checksums.items()
        if first.setdefault(name, (rank, checksum))[1] != checksum
    )
    if problem := comm.bcast(next(problems, None)):
        raise ArgumentError(problem)


def checksum_of(values: Any) -> int:
    """Hash an array in C order. Device arrays and strided arrays are copied one piece at a time."""
    state = xxhash.xxh3_64()
    step = max(1, PIECE * len(values) // max(1, values.nbytes)) if values.ndim else 0
    for piece in (values[at : at + step] for at in range(0, len(values), step)) if step else [values]:
        host = np.ascontiguousarray(in_host(piece))
        if host.dtype.char in "gG" and np.finfo(host.dtype).nmant == 63:  # 6 of x86's 16 bytes are undefined
            host = raw(host.astype(host.dtype.char)).reshape(-1, 16)[:, :10].copy()
        state.update(raw(host).data)
    return state.intdigest()


def gathered(comm: MPI.Intracomm, arrays: Mapping[str, Any]) -> dict[str, NDArray]:
    """Return `arrays` with each sharded one replaced by a whole copy in host memory, on every rank. Collective."""
    whole, shards = on_all(comm, lambda: separate(arrays, comm.rank))
    shapes, held = declared_by_all(comm, shards)
    for name, spec in shapes.items():
        segments = _segments(name, spec, held[name], 0)
        whole[name] = np.empty(*spec)
        flat = whole[name].reshape(-1)
        for start, stop, part in shards[name].parts() if name in shards else ():
            flat[start:stop] = in_host(part)
        spread_bytes(comm, [(writer, raw(flat[start:stop])) for start, stop, _, writer in segments])
    return whole
