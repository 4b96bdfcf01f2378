"""The data structure of a pipeline schedule: the order in which each rank runs its forward and backward passes.

Sends and receives are implied by the schedule and are not stored. The text format is the CSV format of
torch.distributed.pipelining, with one row per rank and one cell per action. `2F5` is the forward pass of micro-batch 5
on stage 2, and an empty cell is idle time.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from hpcdist.errors import ScheduleError
from hpcdist.parallel.pipeline.limits import check_passes

FORWARD, BACKWARD, INPUT, WEIGHT = KINDS = "F", "B", "I", "W"  # B can be split into I and W
KIND_LABELS = {FORWARD: "forward", BACKWARD: "backward", INPUT: "input gradient", WEIGHT: "weight gradient"}

_ACTION = re.compile(r"(\d{1,18})([FBIW])(\d{1,18})")
_MESSAGE = re.compile(r"\d+(SEND_[FB]|RECV_[FB]|UNSHARD|RESHARD|REDUCE_GRAD)\d*")
_PAIR = re.compile(r"\((.*);(.*)\)OVERLAP_F_B")
_SEPARATOR = re.compile(r"[,;\t](?!\w+\)OVERLAP)")  # the semicolon inside an overlapped pair separates no cells
_IGNORED = re.compile(r'[\s,;"]*(#.*|sep=.[\s,;"]*)?')  # an empty row, a comment, or Excel's separator hint


class Action(NamedTuple):
    """One pass of a micro-batch through a stage.

    `kind` is "F" (forward), "B" (full backward), "I" (input gradient only) or "W" (weight gradient only).
    """

    stage: int
    kind: str
    micro_batch: int

    def __str__(self) -> str:
        return f"{self.stage}{self.kind}{self.micro_batch}"


Cell = tuple[Action, ...]  # one action, or an overlapped forward and backward pass


@dataclass(frozen=True)
class Order:
    """A pipeline schedule: the sequence of actions of every rank.

    Attributes:
        name: Name of the schedule, used in messages.
        rows: The cells of each rank, in execution order. A cell is one action, or two overlapped actions.
        depth: Number of stages that a micro-batch passes through. If the schedule has more stages (DualPipe), stage
            `s + depth` is a replica of stage `s`, and each micro-batch uses exactly one replica of the model.
    """

    name: str
    rows: tuple[tuple[Cell, ...], ...]
    depth: int

    @cached_property
    def rank_of(self) -> dict[int, int]:
        """Mapping from each stage to the rank that holds it."""
        return {action.stage: rank for rank, row in enumerate(self.rows) for cell in row for action in cell}

    @cached_property
    def micro_batches(self) -> int:
        """Number of micro-batches."""
        return len({action.micro_batch for action in self.actions})

    def needs(self, action: Action) -> Iterator[Action]:
        """Yield the actions, on any rank, that must complete before `action` can start."""
        stage, kind, number = action
        if kind == FORWARD:
            if stage % self.depth:
                yield Action(stage - 1, FORWARD, number)
            return
        yield Action(stage, INPUT if kind == WEIGHT else FORWARD, number)
        if kind != WEIGHT and (stage + 1) % self.depth:
            after = Action(stage + 1, BACKWARD, number)
            yield after if after in self.actions else after._replace(kind=INPUT)
        if action in self._previous_accumulation:
            yield self._previous_accumulation[action]

    @cached_property
    def _previous_accumulation(self) -> dict[Action, Action]:
        """Mapping from each action that accumulates weight gradients to the previous such action of its stage.

        A fixed accumulation order keeps gradients bitwise reproducible.
        """
        adding: dict[int, list[Action]] = defaultdict(list)
        for action in (action for row in self.rows for cell in row for action in cell):
            if action.kind in (BACKWARD, WEIGHT):
                adding[action.stage].append(action)
        return {after: before for actions in adding.values() for before, after in pairwise(actions)}

    @cached_property
    def actions(self) -> frozenset[Action]:
        """The actions of all ranks."""
        return frozenset(action for row in self.rows for cell in row for action in cell)

    def __str__(self) -> str:
        return "\n".join(",".join(map(format_cell, row)) for row in self.rows)


def format_cell(cell: Cell) -> str:
    """Format one schedule entry (an action or an overlapped pair) as torch.distributed.pipelining does, e.g. "2F5"."""
    return f"({cell[0]};{cell[1]})OVERLAP_F_B" if len(cell) == 2 else "".join(map(str, cell))


def read(text: str, name: str) -> Order:
    """Parse and validate a schedule in the CSV format of torch.distributed.pipelining.

    Cells may be quoted, and separated by commas, semicolons or tabs. Communication cells (such as `0SEND_F1`), empty
    rows and lines that start with `#` are ignored.

    Args:
        text: The CSV text, with one row per rank.
        name: Name of the schedule, used in messages.

    Raises:
        ScheduleError: If a cell cannot be parsed or the schedule is invalid; see `checked`.
        ValueError: If the schedule exceeds the size limit.
    """
    lines = [(number, line) for number, line in enumerate(text.splitlines(), 1) if not _IGNORED.fullmatch(line)]
    check_passes(name, max(1, len(lines)), count_passes(text))
    rows = [
        tuple(parse_cells(_SEPARATOR.split(line.replace('"', "")), f"{name}, line {number}, rank {rank}"))
        for rank, (number, line) in enumerate(lines)
    ]
    path = {action.stage for row in rows for cell in row for action in cell if action.micro_batch == 0}
    order = checked(Order(name, tuple(rows), max(1, len(path))))
    if (last := max(order.rank_of)) >= len(order.rank_of):
        missing = next(stage for stage in range(last) if stage not in order.rank_of)
        raise ScheduleError(f"{name}: there is a stage {last} but no stage {missing}; number the stages from 0.")
    return order


def count_passes(text: str) -> int:
    """Estimate the number of forward passes in the CSV text of a pipeline schedule, without parsing it."""
    return text.count(FORWARD) - text.count(f"_{FORWARD}")


def parse_cells(texts: Iterable[str], where: str) -> Iterator[Cell]:
    """Parse the CSV fields of one rank's pipeline schedule, such as "2F5", and yield a tuple of actions for each.

    Empty fields and communication fields, such as "0SEND_F1", are skipped. `where` prefixes error messages.
    """
    for number, text in enumerate(map(str.strip, texts)):
        pair = _PAIR.fullmatch(text)
        found = [_ACTION.fullmatch(each) for each in (pair.groups() if pair else [text])]
        if all(found):
            yield tuple(Action(int(each[1]), each[2], int(each[3])) for each in found if each)
        elif text and not _MESSAGE.fullmatch(text):
            raise ScheduleError(f"{where}: cell {number + 1} is {text!r:.60}; expected an action such as 0F3 or 2B0.")


def checked(order: Order) -> Order:
    """Validate a schedule and return it.

    Each micro-batch must pass through every stage of one model replica exactly once forward and once backward.
    Deadlocks are not detected here; `simulation.simulate` detects them.

    Raises:
        ScheduleError: If an action is missing or duplicated, a stage is on two ranks, or a rank has no actions.
    """
    idle = [rank for rank, row in enumerate(order.rows or [()]) if not row]
    if idle:
        raise ScheduleError(f"{order.name}: rank {idle[0]} has no actions; every rank needs at least one stage.")
    placed: dict[Action, int] = {}
    owner: dict[int, int] = {}
    for rank, row in enumerate(order.rows):
        for action in (action for cell in row for action in cell):
            if action in placed:
                raise ScheduleError(f"{order.name}: {action} appears twice, on ranks {placed[action]} and {rank}.")
            placed[action] = rank
            if owner.setdefault(action.stage, rank) != rank:
                raise ScheduleError(
                    f"{order.name}: stage {action.stage} is on ranks {owner[action.stage]} and {rank}; "
                    "all actions of a stage must be on one rank."
                )
    passed: dict[int, set[int]] = defaultdict(set)
    for action in placed:
        passed[action.micro_batch].add(action.stage)
    for number in range(order.micro_batches):
        stages = passed[number]
        copy = min(stages, default=0) // order.depth * order.depth
        for stage in range(copy, copy + order.depth):
            _check_stage(order.name, placed, stage, number)
        if other := sorted(stages - {*range(copy, copy + order.depth)}):
            raise ScheduleError(
                f"{order.name}: micro-batch {number} must use only stages {copy} to {copy + order.depth - 1}, "
                f"but also uses stage {other[0]}."
            )
    return order


def _check_stage(name: str, placed: dict[Action, int], stage: int, number: int) -> None:
    """Check that micro-batch `number` has one forward and one backward pass, whole or split, on `stage`."""
    there = {kind for kind in KINDS if Action(stage, kind, number) in placed}
    if there not in ({FORWARD, BACKWARD}, {FORWARD, INPUT, WEIGHT}):
        have = ", ".join(str(Action(stage, kind, number)) for kind in KINDS if kind in there) or "nothing"
        raise ScheduleError(
            f"{name}: micro-batch {number} needs F and B, or F, I and W, on stage {stage}; got {have}. "
            "F is the forward pass, B the backward pass, I the input gradient and W the weight gradient."
        )


def row_of(actions: Sequence[Action]) -> tuple[Cell, ...]:
    """Return one rank's part of a pipeline schedule that runs `actions` one after another, without overlap."""
    return tuple((action,) for action in actions)
