"""hpcdist's blocking calls on a private communicator, which serve the drop-in's communicators of the same ranks."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Sequence
from functools import partial
from typing import Any

from mpi4py import MPI

from hpcdist.collectives.call.blocking import BlockingCalls
from hpcdist.collectives.choose.choice import LIBRARY
from hpcdist.collectives.run.host.executor import UNLIMITED_NS
from hpcdist.dropin import requests
from hpcdist.dropin.hooks import EngineHooks
from hpcdist.dropin.methods import SIZED, Method
from hpcdist.dropin.report import TABLE_RULES
from hpcdist.dropin.sizes import BETWEEN_NODES, NONE, ON_ONE_NODE, SIZE_CLASSES, WIDTHS, Sizes
from hpcdist.dropin.specifications import INVALID
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util import watchdog

MAX_ENGINES = 64  # per process; each takes up to three of the library's communicators, of which MPICH has 2048
DTYPES = ("uint8", "float16", "float32", "float64", "complex128")  # whose rules in a table stand for each of `WIDTHS`

ENGINES: set[Engine] = set()


class Engine:
    """Runs the calls of one communicator at a time.

    Attributes:
        ranks: The number of each of its ranks in MPI.COMM_WORLD.
        identity: A positive random number that is the same on all its ranks.
        hooks: The objects for compiled code, or None if the engine is not compiled.
        sizes: The sizes at which it is faster than the library.
    """

    def __init__(self, comm: MPI.Intracomm, ranks: Sequence[int], identity: int) -> None:
        """Set hpcdist up for the ranks of `comm`. Collective."""
        self.ranks, self.identity, self._at = ranks, identity, requests.Position(comm.rank, comm.size)
        private: Any = comm.Split()  # unlike Dup, this does not call the program's attribute callbacks
        with watchdog.only_on_request():
            self._calls = calls = BlockingCalls(MpiTransport(private), zero_copy=False)
            private.Free()
            ENGINES.add(self)
            calls.read_table()
        executor = calls.executor
        executor.engine.patience_ns = UNLIMITED_NS  # as in MPI, signal handlers wait for the end of a call
        self.hooks = EngineHooks(executor.engine, executor.finish, calls.bare_check) if executor.compiled else None
        self._nodes = len(set(calls.transport.topology))
        defaults = ON_ONE_NODE if calls.is_one_node else BETWEEN_NODES if self._nodes > 1 else NONE
        self.sizes = NONE if not executor.compiled else self._by_table(defaults) if calls.programs.table else defaults

    @staticmethod
    def proposal() -> int:
        """Return this rank's proposal for the identity of a new engine, or 0 if it has too many."""
        return int.from_bytes(os.urandom(7)) + 1 if len(ENGINES) < MAX_ENGINES else 0

    def _by_table(self, defaults: Sizes) -> Sizes:
        """Return the sizes for which the selection table names an algorithm of hpcdist, or else has no rule."""
        from hpcdist.collectives.choose.table_checks import log_unfit

        assert self._calls.programs.table
        log_unfit(self._calls.transport, self._calls.programs.table)
        return Sizes(
            {method.name: tuple(map(partial(self._mask, method), DTYPES, defaults[method.name])) for method in SIZED}
        )

    def _mask(self, method: Method, dtype: str, default: int) -> int:
        table, collective = self._calls.programs.table, method.collective
        assert table
        assert collective
        case, blocks = (self._at.size, self._nodes, dtype), self._at.size if any(method.has_blocks) else 1
        limits, choices, mask = sorted(table.limits(*case, collective=collective)), {}, 0
        for bit in range(1, SIZE_CLASSES):
            nbytes = blocks << bit - 1
            if (bracket := bisect_left(limits, nbytes)) not in choices:
                choices[bracket] = table.choose(*case, nbytes, collective=collective)
            choice = choices[bracket]
            mask |= (choice.algorithm != LIBRARY) << bit if choice else default & 1 << bit
        if any(choices.values()):
            TABLE_RULES.setdefault(method.name, set()).add(WIDTHS[DTYPES.index(dtype)])
        return mask

    @property
    def is_reusable(self) -> bool:
        """Whether no run has failed."""
        return not self._calls.executor.engine.running

    def run(self, method: Method, arguments: dict[str, Any], algorithm: str) -> bool:
        """Run a call if all ranks' buffers allow it, and return whether it ran. Collective, unless it is invalid."""
        try:
            request = getattr(requests, method.name.lower())(self._at, *arguments.values())
        except INVALID:
            return False
        if request is None:
            return self._calls.same_call()
        given = request.arguments._replace(algorithm=algorithm) if method.reduces else request.arguments
        if ran := self._calls.attempt(given):
            request.finish()
        return ran

    def release_scratch(self) -> None:
        """Free any scratch memory, and so the programs that need it, while no communicator uses the engine."""
        if self._calls.executor.engine.scratch.nbytes:
            self._calls.drop_programs()

    def free(self) -> None:
        """Release the communicators and the shared memory, without waiting for other ranks."""
        if MPI is not None and not MPI.Is_finalized():  # the interpreter may have cleared this module
            ENGINES.discard(self)
            self._calls.transport.free()
