"""The local calls of simulated Cartesian and graph topologies. Their collectives are with the others."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from hpcdist.functions.simulated.communicators import Communicator
from hpcdist.functions.simulated.handles import MpiError
from hpcdist.functions.simulated.requests import PROC_NULL
from hpcdist.functions.simulated.stubs import c_int, c_ints

CART, GRAPH, DIST_GRAPH = 1, 2, 3

Link = tuple[int, int]  # a neighbour, and the number by which both ends tell several links between them apart


def _factorizations(product: int, count: int, largest: int) -> Iterator[list[int]]:
    """Yield each non-increasing list of `count` factors up to `largest` with this `product`."""
    if product == 1:
        yield [1] * count
    elif count:
        for factor in range(2, min(product, largest) + 1):
            if product % factor == 0:
                yield from ([factor, *rest] for rest in _factorizations(product // factor, count - 1, factor))


def compute_dims(nnodes: int, dims: int | Sequence[int]) -> list[int]:
    """See `MPI.Compute_dims`. The free dimensions are as close to each other as possible."""
    nnodes = c_int(nnodes)
    dims = c_ints(dims) if hasattr(dims, "__len__") else [0] * dims  # type: ignore[arg-type]
    rest, remainder = divmod(nnodes, math.prod(filter(None, dims)))
    choices = [*_factorizations(rest, dims.count(0), rest)]
    if remainder or not choices or min(dims, default=0) < 0:
        raise MpiError(f"MPI_ERR_DIMS: {nnodes} ranks cannot form a grid of {dims}")
    factors = min(choices, key=lambda choice: choice[0] - choice[-1] if choice else 0)
    return [extent or factors.pop(0) for extent in dims]


class Grid(NamedTuple):
    """A Cartesian topology."""

    dims: list[int]
    periods: list[int]

    def coords_of(self, rank: int) -> list[int]:
        """Return the coordinates of `rank`. The last changes fastest."""
        return [rank // math.prod(self.dims[axis + 1 :]) % extent for axis, extent in enumerate(self.dims)]

    def rank_at(self, coords: Sequence[int]) -> int:
        """Return the rank with these coordinates, or `PROC_NULL` if they are beyond an edge."""
        rank = 0
        for coord, extent, is_periodic in zip(coords, self.dims, self.periods, strict=True):
            if not (is_periodic or 0 <= coord < extent):
                return PROC_NULL
            rank = rank * extent + coord % extent
        return rank

    def shifted(self, rank: int, axis: int, distance: int) -> int:
        """Return the rank at a `distance` from `rank`."""
        coords = self.coords_of(rank)
        coords[axis] += distance
        return self.rank_at(coords)

    def links(self, rank: int) -> tuple[list[Link], list[Link]]:
        """Return the incoming and the outgoing links. What is sent to the left arrives from the right."""
        peers = [self.shifted(rank, axis, distance) for axis in range(len(self.dims)) for distance in (-1, 1)]
        return [(peer, side ^ 1) for side, peer in enumerate(peers)], [(peer, side) for side, peer in enumerate(peers)]


class Edges(NamedTuple):
    """One rank's part of a graph."""

    sources: list[int]
    destinations: list[int]

    def links(self, rank: int) -> tuple[list[Link], list[Link]]:
        """Return the incoming and the outgoing links."""
        return [*_numbered(self.sources)], [*_numbered(self.destinations)]


def _numbered(peers: Sequence[int]) -> Iterator[Link]:
    seen: Counter[int] = Counter()
    for peer in peers:
        yield peer, seen[peer]
        seen[peer] += 1


class Cartesian(Communicator):
    """The local calls of `MPI.Cartcomm`."""

    _topology_kind = CART

    def Get_dim(self) -> int:
        """See `MPI.Cartcomm.Get_dim`."""
        return len(self._local.topology.dims)

    def Get_topo(self) -> tuple[list[int], list[int], list[int]]:
        """See `MPI.Cartcomm.Get_topo`."""
        grid = self._local.topology
        return [*grid.dims], [*grid.periods], grid.coords_of(self.rank)

    dim = ndim = property(Get_dim)
    topo = property(Get_topo)
    dims = property(lambda self: self.topo[0])
    periods = property(lambda self: self.topo[1])
    coords = property(lambda self: self.topo[2])

    def Get_coords(self, rank: int) -> list[int]:
        """See `MPI.Cartcomm.Get_coords`."""
        if not 0 <= c_int(rank) < self.size:
            raise MpiError(f"MPI_ERR_RANK: there is no rank {rank} among {self.size}")
        return self._local.topology.coords_of(c_int(rank))

    def Get_cart_rank(self, coords: Sequence[int]) -> int:
        """See `MPI.Cartcomm.Get_cart_rank`."""
        rank = self._local.topology.rank_at(c_ints(coords, self.ndim))
        if rank == PROC_NULL:
            raise MpiError(f"MPI_ERR_ARG: {coords} is outside the grid of {self.dims}, which is not periodic there")
        return rank

    def Shift(self, direction: int, disp: int) -> tuple[int, int]:
        """See `MPI.Cartcomm.Shift`."""
        axis = c_int(direction)
        if not 0 <= axis < self.ndim:
            raise MpiError(f"MPI_ERR_DIMS: there is no dimension {axis} among {self.ndim}")
        grid = self._local.topology
        return grid.shifted(self.rank, axis, -c_int(disp)), grid.shifted(self.rank, axis, c_int(disp))
