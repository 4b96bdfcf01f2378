"""The mpi4py methods that the drop-in covers: their parameters, and the roles of their buffers."""

from __future__ import annotations

from typing import Any, NamedTuple

from mpi4py import MPI

SENDBUF, RECVBUF = 0, 1
SLOTS = {"buf": SENDBUF, "sendbuf": SENDBUF, "recvbuf": RECVBUF, "op": 2, "root": 3, "recvcounts": 4}  # as in route.c
DEFAULTS = {"op": MPI.SUM, "root": 0, "recvcounts": None}
PAIR = ("sendbuf", "recvbuf")


class Method(NamedTuple):
    """A blocking buffer collective of `MPI.Intracomm`.

    Attributes:
        name: Its name in mpi4py.
        parameters: The names of its parameters, without `self`.
        collective: hpcdist's name for it, or None if the ranks share no size by which it could be routed.
        has_blocks: Whether `sendbuf`, and whether `recvbuf`, has one block per rank.
        root_only: The buffer that only the root passes, or -1.
    """

    name: str
    parameters: tuple[str, ...]
    collective: str | None = None
    has_blocks: tuple[bool, bool] = (False, False)
    root_only: int = -1

    @property
    def reduces(self) -> bool:
        """Whether it takes an operator."""
        return "op" in self.parameters

    @property
    def is_rooted(self) -> bool:
        """Whether it takes a root. Only then can a rank leave the call before all others have entered it."""
        return "root" in self.parameters

    def bind(self, arguments: tuple, keywords: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name and in order, with defaults.

        Raises:
            TypeError: If they do not fit the parameters.
            KeyError: If one is missing.
        """
        by_name = self.parameters[len(arguments) :]
        if len(arguments) > len(self.parameters) or keywords.keys() - by_name:
            raise TypeError(f"invalid arguments for {self.name}")
        named = [keywords[name] if name in keywords else DEFAULTS[name] for name in by_name]
        return dict(zip(self.parameters, [*arguments, *named], strict=True))


SIZED = (
    Method("Allreduce", (*PAIR, "op"), "allreduce"),
    Method("Reduce", (*PAIR, "op", "root"), "reduce", root_only=RECVBUF),
    Method("Reduce_scatter_block", (*PAIR, "op"), "reduce_scatter", (True, False)),
    Method("Reduce_scatter", (*PAIR, "recvcounts", "op"), "reduce_scatter"),
    Method("Bcast", ("buf", "root"), "bcast"),
    Method("Gather", (*PAIR, "root"), "gather", (False, True), RECVBUF),
    Method("Scatter", (*PAIR, "root"), "scatter", (True, False), SENDBUF),
    Method("Allgather", PAIR, "allgather", (False, True)),
    Method("Alltoall", PAIR, "alltoall", (True, True)),
)
UNSIZED = (  # these run on hpcdist only with `always`
    Method("Barrier", ()),
    Method("Gatherv", (*PAIR, "root")),
    Method("Scatterv", (*PAIR, "root")),
    Method("Allgatherv", PAIR),
    Method("Alltoallv", PAIR),
)
