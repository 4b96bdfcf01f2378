"""An unbound program with fixed arguments, which is what a plan on host arrays runs."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial

from hpcdist.collectives.run.averaged import Conversions
from hpcdist.collectives.run.host.arguments import DONE, PENDING, REFUSED, RunArguments, TypedProgram
from hpcdist.collectives.run.host.executor import Executor
from hpcdist.collectives.run.lifecycle import BLOCKED, IDLE, Bound
from hpcdist.util.recorder import RECORDER


class HostRun(Bound):
    """Runs one program on the same arrays, blocking or not.

    Attributes:
        program: The program.
        executor: "python" or "compiled", or "bounce_buffers" if the data passes through shared memory.
    """

    has_own_span = True

    def __init__(
        self,
        executor: Executor,
        program: TypedProgram,
        arguments: RunArguments,
        owners: object,
        conversions: Conversions | None = None,
        is_bounced: bool = False,
    ) -> None:
        """Bind `program` to `arguments` on an executor of its own.

        `owners` are the objects that hold the memory of `arguments`. `conversions` fill that memory before each run,
        and deliver the result after it.
        """
        self.program, self._executor, self._arguments, self._owners = program, executor, arguments, owners
        self._enter, self._leave = conversions or (tuple, tuple)
        executor.engine.bind(executor.load(program), arguments)
        self.executor = "bounce_buffers" if is_bounced else "compiled" if executor.compiled else "python"
        self.requests = []
        self._is_direct = executor.compiled and not conversions and not RECORDER.nvtx
        super().__init__()

    def shortcut(self) -> Callable[[], object]:
        """Return the C engine's own method for a blocking run, if the run needs no conversion."""
        return partial(self._executor.engine.run, self._finish) if self._is_direct else self

    def _finish(self, code: int) -> None:
        """Complete a run for which the C engine's method has returned `code`."""
        if code == REFUSED:
            self()
            return
        self._state = BLOCKED
        try:
            self._executor.finish(code, self._owners)
        except BaseException as error:
            self._fail(error)
            raise
        self._state = IDLE

    def insert(self, step: int, function: Callable[[], object]) -> None:
        """Inject a fault by calling `function` when the collective reaches schedule step `step`.

        If this rank has no instruction in that step, `function` is called before its next one or at the end. The
        program is interpreted in Python from then on, so it must not use shared memory.
        """
        executor, stages = self._executor, self.program.code.stages
        if any(stage.uses_banks for stage in stages):
            raise ValueError("faults can be inserted only into plans that send messages")
        if executor.compiled:
            executor.interpret()
            executor.engine.bind(executor.load(self.program), self._arguments)
        late = (
            (i, j)
            for i, stage in enumerate(stages)
            for j, instruction in enumerate(stage.instructions)
            if instruction.step >= step
        )
        if place := next(late, None):
            executor.engine.hooks[place] = function
        else:
            leave = self._leave
            self._leave = lambda: (function(), leave())

    def _begin(self) -> None:
        self._executor.require_idle()
        self._enter()
        self._executor.engine.begin()

    def _attempt(self) -> bool:
        code = self._executor.engine.resume(False)
        if code == DONE:
            self._leave()
        elif code != PENDING:
            raise self._executor.error(code)
        return bool(code == DONE)

    def _complete(self) -> None:
        self._executor.finish(None, self._owners)
        self._leave()

    def free(self) -> None:
        """Release the engine and the arrays. If a run is still in flight, its memory is kept alive."""
        self._executor.close()
        super().free()

    def _forget(self) -> None:
        self._owners, self._enter, self._leave = None, tuple, tuple

    def _position(self) -> Hashable:
        return self._executor.progress()

    def describe(self) -> str:
        """Return the algorithm, and the step and peer that this rank is waiting for."""
        executor, elements = self._executor, self.program.elements
        where = f"rank {executor.transport.rank} of {executor.transport.size} in {self.program.code.schedule.name}"
        where += f" ({self.program.name}, {self._arguments.length * elements.itemsize} bytes, run {executor.runs})"
        position = executor.position()
        return f"{where}, {executor.waits_for(position)}" if position else f"{where} is between two runs"
