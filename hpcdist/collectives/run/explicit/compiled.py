"""Plans of compiled:FILE.py:FUNCTION. Rank 0 compiles the function, and the usual executors run its schedule.

Up to 64 MiB, the job's ranks also call the function once on a host array, which reveals settings that only the user's
program has made.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from hpcdist.algorithms.custom import as_explicit, is_own_function
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.run.averaged import Converting
from hpcdist.collectives.run.explicit.function import functions_of, trial_for
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.device import accelerator_of
from hpcdist.device.paths import HOST
from hpcdist.device.shared_streams import shared_streams
from hpcdist.errors import ArgumentError, ScheduleError
from hpcdist.functions.failures import NeedsAllRanksError, WrongFunctionError
from hpcdist.functions.simulated.process import compiled
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.unbound import runs_of
from hpcdist.transport.mpi import MpiTransport

TRACED_AS = {"bfloat16": "float32", "bool": "float32"}  # no function can sum these with mpi4py
COMPARED = ("float32", "float64", "complex64", "complex128")  # the dtypes that round, and that MPI takes
MOST_COMPARED = 1 << 26  # bytes


class CompiledCode:
    """The schedule of a function for the arrays of `signature`. Collective.

    Attributes:
        starts: See `SetUp`. It is None if the chunks are the usual ones.

    Raises:
        ArgumentError: On all ranks, if the function cannot be compiled.
    """

    def __init__(self, transport: MpiTransport, signature: Signature) -> None:
        outcome: Any = None
        if transport.rank == 0:
            dtype = TRACED_AS.get(signature.dtype, signature.dtype)
            try:
                on_gpu = signature.memory != HOST
                code = compiled(signature.algorithm, (*transport.topology,), signature.count, dtype, on_gpu)
                outcome = code.evened()[:3]
            except (ScheduleError, ValueError, OSError) as error:
                outcome = str(error)
        sleeping_barrier(transport.comm)
        outcome = transport.comm.bcast(outcome)
        if isinstance(outcome, str):
            raise ArgumentError(outcome)
        self.schedule, starts, zeroed = outcome
        is_usual = not signature.count or np.array_equal(starts, near_equal(signature.count, self.schedule.chunks))
        self.starts = None if is_usual else (starts, starts)
        has_signed_zeros = signature.op == "sum" and HOST_DTYPES[signature.dtype].kind not in "iub"
        self._zeroed = [slice(*starts[run]) for run in runs_of(zeroed)] if has_signed_zeros else []

    def wrap(self, bound: Bound, out: Any) -> Bound:
        """Return the plan's executor, given the one that runs the schedule into `out`."""
        return _AddingZero(bound, [out.reshape(-1)[part] for part in self._zeroed]) if self._zeroed else bound


def checked_code(
    transport: MpiTransport, signature: Signature, run: Callable[[CompiledCode, Any], None]
) -> CompiledCode:
    """Compile a function, and call it once on these ranks, where the program may have changed its settings. Collective.

    `run` applies compiled code to a host array.

    Raises:
        ArgumentError: On all ranks, if the function cannot be compiled, or has other bits here.
    """
    code = CompiledCode(transport, signature)
    name = as_explicit(signature.algorithm)
    if not is_own_function(name) or signature.dtype not in COMPARED or not 0 < signature.nbytes <= MOST_COMPARED:
        return code
    on_all(transport.comm, lambda: functions_of(name))
    dtype = HOST_DTYPES[signature.dtype]
    values = np.random.default_rng(transport.rank).standard_normal(signature.count).astype(dtype)
    own = values.copy()

    def differs(candidate: CompiledCode) -> bool:
        planned = values.copy()
        run(candidate, planned)
        return any(transport.exchange(not np.array_equal(planned, own), "compare a function with its plan"))

    try:
        trial_for(transport, name, own)(own)
    except (NeedsAllRanksError, WrongFunctionError) as error:
        if signature.memory == HOST and isinstance(error, WrongFunctionError):
            raise
        return code  # it cannot run here, or needs a GPU
    if differs(code) and (
        signature.memory == HOST or differs(CompiledCode(transport, replace(signature, memory=HOST)))
    ):
        raise ArgumentError(
            f"cannot compile {signature.algorithm}: in this program, the function gives other bits than where its file "
            "is imported anew. Settings from the program or its arguments do not reach it there; put them into the "
            "file, or into an environment variable"
        )
    return code


class _AddingZero(Converting):
    """Adds 0.0 to the `parts` of the result whose sum the function begins with it. That changes only -0.0."""

    def __init__(self, inner: Bound, parts: list[Any]) -> None:
        self._parts = parts
        super().__init__(inner)

    def _convert_input(self) -> None:
        pass

    def _convert_result(self) -> None:
        if not (device := accelerator_of(self._parts[0])):
            self._add_zero()
            return
        stream = shared_streams(device).compute  # the caller's may have later work by now
        with stream.made_current():
            self._add_zero()
        stream.record().wait()

    def _add_zero(self) -> None:
        with np.errstate(invalid="ignore"):
            for part in self._parts:
                part += 0

    def _forget(self) -> None:
        self._parts = []
