"""Compiled executor: encodes a rank's sends, receives and reductions as an integer table for a Numba loop.

The loop calls MPI and the reduction kernels through function pointers, without Python and without holding the GIL.
While it waits for a message, it returns to Python every `table_loops.PATIENCE` nanoseconds so that signals are handled.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from hpcdist.device.buffers import address_of
from hpcdist.executor.calls import Call
from hpcdist.kernels.in_order import Reduction
from hpcdist.kernels.loops import loop
from hpcdist.kernels.machine_code import code_of
from hpcdist.schedule.order import ExecutorAction
from hpcdist.transport import Library, Native, TransferError
from hpcdist.transport.barrier import FlagBarrier

BEFORE_YIELD = 1_000_000  # ns to spin before yielding the CPU; a process that yields may be rescheduled late
BEFORE_RETURN = 50_000_000  # ns; the default patience, which lets Python handle signals
LOOKS = 128  # polls of a message between two reads of the clock

# The table consists of 64-bit words: a header, then one row per call. The header holds the current position, the
# output arguments of C functions, and the addresses of MPI functions.
POSITION, CALLS, SINCE, FLAG, COUNT, SECONDS, NANOSECONDS, ISEND, START, TEST, GET_COUNT, BYTE, STATUS = range(13)
LOOKING, SPINNING = 13, 14  # polls between clock reads, and ns to spin before yielding the CPU
PATIENCE = 15  # ns of waiting for a message before returning to Python
HEAD = 16

# Opcodes (the first word of a row), with their operands.
STARTS = 0  # request (a persistent receive)
SENDS = 1  # request, the other arguments of MPI_Isend
WAITS = 2  # request, expected bytes (-1 for a send)
COPIES = 3  # bytes, source, target
COMBINES = 4  # count, left, right, out, their three strides, loop, data
REDUCES = 5  # function, row: see `kernels.in_order`
BARRIER_STARTS = 6  # job: see `barrier_flags`
BARRIER_WAITS = 7  # job
ROW = 10

# Return codes of the compiled loop. Positive values are MPI error codes.
DONE, PENDING, WRONG_LENGTH = 0, -1, -2

ADVANCE = "executor.table_loops", "advance"  # module and name of the compiled loop


class CompiledRunner:
    """Executes a rank's sends, receives and reductions in a single compiled function, without Python overhead.

    All messages must be plain MPI requests of one library, and all barriers must use shared memory (`FlagBarrier`).

    Raises:
        ImportError: If the ufunc inner loops of the installed NumPy cannot be called directly.
    """

    name = "compiled"

    def __init__(self, calls: Sequence[Call]) -> None:
        self._calls = calls  # keeps alive the objects whose addresses are in the table
        self._reductions: list[Reduction] = []
        barriers = (call.request for call in calls if isinstance(call.request, FlagBarrier))
        self._meanwhile = next((barrier.meanwhile for barrier in barriers), lambda: None)
        natives = (call.request.native for call in calls if call.request)
        self._library = next((native.library for native in natives if native), None)
        self._status = np.zeros(self._library.status_nbytes if self._library else 0, np.uint8)
        words = header_of(self._library, self._status) + [word for call in calls for word in self._row(call)]
        self._table = np.array(words, np.int64)
        self._table[CALLS] = len(calls)
        advance = code_of(*ADVANCE).call
        self._block, self._attempt = (partial(advance, address_of(self._table), block) for block in (1, 0))

    @property
    def position(self) -> int:
        """Index of the next entry to complete in the list of sends, receives and reductions."""
        return int(self._table[POSITION])

    def run(self) -> None:
        """Execute the rank's remaining operations, pausing in long waits to handle signals and let MPI progress."""
        while code := self._block():
            if code != PENDING:
                raise self._error(code)
            self._meanwhile()

    def attempt(self) -> bool:
        """Execute the rank's remaining operations until one would block. Return whether all have completed."""
        code = self._attempt()
        if code not in (DONE, PENDING):
            raise self._error(code)
        return code == DONE

    def _error(self, code: int) -> Exception:
        call = self._calls[self.position]
        if self._library and (code != WRONG_LENGTH or not call.operation):
            return self._library.error(code)
        return TransferError.of(int(self._table[COUNT]), _native(call).due, call.operation.peer)  # type: ignore[union-attr]

    def _row(self, call: Call) -> list[int]:
        """Encode `call` as a row of the integer table that the compiled loop interprets.

        Raise ValueError if its arrays differ in size or dtype, because the compiled loop does not check them.
        """
        if len({(array.size, array.dtype) for array in call.arrays}) > 1:
            found = ", ".join(f"{array.dtype}[{array.size}]" for array in call.arrays)
            raise ValueError(f"the arrays of {call.operation} must have the same size and dtype, got {found}")
        if isinstance(call.request, FlagBarrier):
            words = [BARRIER_WAITS if call.act is ExecutorAction.WAIT else BARRIER_STARTS, address_of(call.request.job)]
        elif call.request and call.act is ExecutorAction.WAIT:
            words = [WAITS, _native(call).address, _native(call).due]
        elif call.request:
            native = _native(call)
            words = [SENDS if native.message else STARTS, native.address, *native.message]
        else:
            words = self._work(call)
        return words + [0] * (ROW - len(words))

    def _work(self, call: Call) -> list[int]:
        """Encode a local copy or reduction as a row of the integer table that the compiled loop interprets."""
        sources, targets = ([address_of(array) for array in each] for each in (call.sources, call.targets))
        out = call.targets[0]
        if not call.is_plain:
            reduction = Reduction(out.dtype, sources, targets, out.size, call.op, call.divisor)
            self._reductions.append(reduction)
            return [REDUCES, reduction.code, reduction.row]
        if call.op:
            return [COMBINES, out.size, *sources, *targets, *[out.itemsize] * 3, *loop(call.op, out.dtype)]
        return [COPIES, out.nbytes, *sources, *targets]


def _native(call: Call) -> Native:
    if call.request is None or call.request.native is None:
        raise TypeError(f"the request of {call.operation} is not a native MPI request, so it cannot be compiled")
    return call.request.native


def header_of(library: Library | None, status: np.ndarray) -> list[int]:
    """Return the header of the table that the compiled loop interprets: MPI function addresses and polling settings."""
    words = [0] * HEAD
    if library is None:
        return words
    words[ISEND], words[START], words[TEST], words[GET_COUNT] = (
        library.isend,
        library.start,
        library.test,
        library.get_count,
    )
    words[BYTE], words[STATUS], words[PATIENCE] = library.byte, address_of(status), BEFORE_RETURN
    words[LOOKING], words[SPINNING] = (1, 0) if library.yields else (LOOKS, BEFORE_YIELD)
    return words
