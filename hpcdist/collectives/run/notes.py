"""Give the instructions of a program and the nodes of a graph the notes with which the interpreters record them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.unbound import Action, Instruction, Region, Stage, UnboundProgram
from hpcdist.util.recorder import NOBODY, Kind, Phase, note_of

CHECKS = {Action.SEND_CHECK: Kind.SEND, Action.RECEIVE_CHECK: Kind.RECEIVE}
MOVES = {Action.SEND: Kind.SEND, Action.RECEIVE: Kind.RECEIVE, Action.FETCH: Kind.COPY}


class ScheduleNotes:
    """Makes the notes of `rank` in `schedule`. `ranks` has the world rank of each peer."""

    def __init__(self, schedule: Schedule, rank: int, ranks: Sequence[int]) -> None:
        self._rank = rank
        self._ranks = ranks
        steps = schedule.steps
        self._transfers = cache(lambda step: [*steps[step].rows_of(rank)] if step < len(steps) else [])
        contract = schedule.contract
        gathers = contract.kind == "allreduce" or (contract.kind == "allgather" and len({*contract.owner}) > 1)
        self._overwriting = Phase.ALL_GATHER if gathers else Phase.OTHER

    def note(self, kind: Kind, step: int, chunk: int, peer: int) -> int:
        """Return the note of a message, a sum or a copy that begins at `chunk`."""
        transfers = self._transfers(step)
        is_message = kind in (Kind.SEND, Kind.RECEIVE)
        if is_message:
            transfers = [each for each in transfers if (each.src if kind is Kind.SEND else each.dst) == self._rank]
        # In a pipelined schedule, one step holds both phases.
        transfers = [each for each in transfers if 0 <= chunk - each.dst_chunk < each.count] or transfers
        reduces = kind is Kind.SUM or any(each.reduce for each in transfers)
        phase = Phase.SCATTER_REDUCE if reduces else self._overwriting if transfers else Phase.OTHER
        return note_of(kind, self._ranks[peer] if is_message else NOBODY, phase, step)

    def on_program(self, code: UnboundProgram) -> UnboundProgram:
        """Return `code` with a note on each message, sum and copy."""
        stages = []
        for stage in code.stages:
            noted = (each._replace(note=self._of_instruction(stage, each)) for each in stage.instructions)
            stages.append(stage._replace(instructions=tuple(noted)))
        return code._replace(stages=tuple(stages))

    def _of_instruction(self, stage: Stage, instruction: Instruction) -> int:
        if instruction.action in CHECKS:
            return note_of(CHECKS[instruction.action], self._ranks[instruction.peer], Phase.CHECK, instruction.step)
        kind = MOVES.get(instruction.action)
        if instruction.action is Action.COMBINE:
            kind = Kind.SUM if len(instruction.operands) > 1 else Kind.COPY
        if kind is None:
            return 0
        if any(place.region in (Region.CHECK, Region.MAILBOX) for place in instruction.operands + instruction.targets):
            return note_of(kind, NOBODY, Phase.CHECK, instruction.step)
        chunk = instruction.extent.unit // stage.per_chunk * stage.merged
        return self.note(kind, instruction.step, chunk, instruction.peer)
