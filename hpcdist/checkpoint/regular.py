"""Save the arrays that a formula divides among the ranks, at a cost per rank that does not grow with their number.

Each rank writes its parts, their checksums, and the virtual datasets of a few whole arrays to one file. The manifest
and the index then need only one entry per array and one per file.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint import hdf5, layout
from hpcdist.checkpoint.layout import BLOCKS, DIGESTS, EVEN, WHOLE, ArrayEntry, ArraySpec, Split, digest, rows_file
from hpcdist.checkpoint.part import WriterResult
from hpcdist.checkpoint.shards import Shard

if TYPE_CHECKING:
    from mpi4py import MPI

# Ranks times arrays. Below it, a checkpoint lists every piece, which later saves can reuse.
LEAST_PIECES = 20_000


class RegularArray(NamedTuple):
    """An array whose parts follow a formula.

    Attributes:
        spec: The shape and dtype of the whole array.
        split: The formula.
        indexer: The rank that writes its virtual dataset.
    """

    spec: ArraySpec
    split: Split
    indexer: int

    @property
    def entry(self) -> ArrayEntry:
        """The array's entry in the manifest."""
        return ArrayEntry(*self.spec, (), self.split).with_pieces()


Regular = Mapping[str, RegularArray]


def find_regular(comm: MPI.Intracomm, shards: Mapping[str, Shard]) -> dict[str, RegularArray]:
    """Return the arrays of rank 0 for which one formula gives the rows of every rank. Collective."""
    specs = {name: ArraySpec(tuple(each.shape), each.dtype.str) for name, each in shards.items() if all(each.shape)}
    specs = comm.bcast(specs if len(specs) * comm.size >= LEAST_PIECES else {})
    if not specs:
        return {}
    from mpi4py import MPI

    formulas = _formulas(comm.size)
    fits = _fits(formulas, comm.rank, specs, shards)
    comm.Allreduce(MPI.IN_PLACE, fits, MPI.BAND)
    regular: dict[str, RegularArray] = {}
    slot = 0
    for (name, spec), fitting in zip(specs.items(), fits, strict=True):
        if fitting.any():
            turn = len(regular)
            rule, parts, stride = formulas[int(fitting.argmax())]
            group, offset = divmod(turn % (comm.size // parts), stride)  # the holders of copies take turns
            first = group * stride * parts + offset
            rows_per_piece = max(1, layout.PIECE // layout.row_nbytes(spec))
            cuts = math.ceil(math.ceil(layout.rows(spec) / parts) / rows_per_piece)
            split = Split(rule, parts, first, stride, cuts, slot)
            regular[name] = RegularArray(spec, split, split.writer(turn % parts))
            slot += cuts
    return regular


def _formulas(size: int) -> list[tuple[layout.Rule, int, int]]:
    """Return each (rule, parts, stride) by which rank r may hold part r // stride % parts, the most parts first."""
    divisors = [parts for parts in range(size, 0, -1) if size % parts == 0]
    return [(rule, parts, stride) for parts in divisors for stride in (1, size // parts) for rule in (EVEN, BLOCKS)]


def _fits(
    formulas: list[tuple[layout.Rule, int, int]], rank: int, specs: Mapping[str, ArraySpec], shards: Mapping[str, Shard]
) -> NDArray[np.uint8]:
    """Return, by [array, formula], whether the formula gives this rank's elements."""
    rules, parts, strides = map(np.array, zip(*formulas, strict=True))
    part = rank // strides % parts
    fits = np.zeros((len(specs), len(formulas)), np.uint8)
    for fitting, (name, spec) in zip(fits, specs.items(), strict=True):
        shard = shards.get(name)
        held = [each for each in shard.ranges if each[0] < each[1]] if shard else []
        if len(held) > 1 or (shard and ArraySpec(tuple(shard.shape), shard.dtype.str) != spec):
            continue
        rows, row = layout.rows(spec), math.prod(spec.shape[1:])
        ends = np.array([part, part + 1])
        start, stop = row * np.where(rules == EVEN, rows * ends // parts, np.minimum(rows, -(-rows // parts) * ends))
        fitting[:] = (start == held[0][0]) & (stop == held[0][1]) if held else start == stop
        if not spec.shape:
            fitting &= parts == 1
    return fits


def writers_of_regular(regular: Regular) -> list[int]:
    """Return the ranks that write a part of any of the arrays."""
    runs = {(each.split.first, each.split.parts, each.split.stride) for each in regular.values()}
    return sorted(set(chain.from_iterable(range(first, first + n * stride, stride) for first, n, stride in runs)))


def own_shapes(regular: Regular, rank: int) -> dict[str, tuple[int, ...]]:
    """Return the shape of each part that `rank` writes."""
    shapes = {}
    for name, (spec, split, _) in regular.items():
        part = split.part_of(rank)
        if split.writer(part) == rank:
            start, stop = split.rows(layout.rows(spec), part)
            shapes[name] = (stop - start, *spec.shape[1:]) if spec.shape else ()
    return shapes


def write_regular(
    folder: Path, rank: int, regular: Regular, parts: Mapping[str, NDArray], compression: str, rate: int
) -> WriterResult:
    """Write and fsync the file of `rank`, whose rows of each array are `parts`.

    Raises:
        OSError: The file cannot be written.
    """
    table = np.zeros(sum(each.split.cuts for each in regular.values()), "<u8")
    for name, values in parts.items():
        spec, split, _ = regular[name]
        for cut in range(split.cuts):
            piece = split.piece(layout.rows(spec), split.part_of(rank) * split.cuts + cut)
            rows = layout.rows_of(values, piece.at, piece.at + piece.stop - piece.start)
            table[split.slot + cut] = int(digest(rows).partition(":")[2], 16)
    wholes = {
        f"{WHOLE}/{name}": hdf5.Virtual(name, *each.spec, each.split.spans(layout.rows(each.spec)))
        for name, each in regular.items()
        if each.indexer == rank and each.split.parts > 1
    }
    arrays = {**parts, DIGESTS: table}
    placed = hdf5.lay_out(arrays, compression, virtual=wholes)
    file = rows_file(rank)
    hdf5.write(folder / file, placed, arrays, rate)
    return WriterResult({file: placed.nbytes}, {}, tables={file: digest(table)})


def links_to(regular: Regular) -> dict[str, tuple[str, str]]:
    """Return the file and the dataset that present each array as a whole."""
    return {
        name: (rows_file(each.indexer), f"{WHOLE}/{name}" if each.split.parts > 1 else name)
        for name, each in regular.items()
    }
