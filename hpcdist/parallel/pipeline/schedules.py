"""The built-in pipeline schedules, each defined by a function that generates the actions of one rank.

GPipe: Y. Huang et al., NeurIPS 2019. 1F1B with a flush, and interleaved 1F1B: D. Narayanan et al., SC 2021. ZB-H1 and
ZB-H2: P. Qi et al., "Zero Bubble Pipeline Parallelism", ICLR 2024. ZBV: P. Qi et al., "Pipeline Parallelism with
Controllable Memory", NeurIPS 2024. DualPipe: DeepSeek-AI, "DeepSeek-V3 Technical Report", 2024. DualPipeV: Sea AI Lab.

Eager 1F1B: Zhuang et al., 2023. interleaved, interleaved-zb, zb-h1, zbv and dualpipev have the same order of actions as
in `torch.distributed.pipelining`. The differences from the sources are model-labelled:

- gpipe, against the paper: activations are not recomputed.
- interleaved, against the paper: it also takes some numbers of micro-batches that the ranks do not divide.
- zb-h1, zb-h2 and zbv, against the papers: there is no search for a schedule. Steps synchronize, so the optimizer needs
  no rollback.
- eager-1f1b, and dualpipe and dualpipev on two or more ranks, against the authors' code: none was found in the order of
  the actions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from hpcdist.parallel.pipeline.limits import check_passes
from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT, Action, Cell, Order, checked, row_of

Pass = tuple[int, int]  # (stage, micro-batch)


# --- schedules with one stream of micro-batches: GPipe, 1F1B and their variants ---


def _alternating(forwards: Sequence[Pass], backwards: Sequence[Pass], ahead: int, late: int | None) -> tuple[Cell, ...]:
    """Return one rank's actions in 1F1B style: `ahead` forward passes, then backward and forward passes in turn.

    Args:
        forwards: The forward passes, in execution order.
        backwards: The backward passes, in execution order.
        ahead: Number of forward passes before the first backward pass.
        late: Number of backward passes by which each weight gradient lags its input gradient. None keeps the backward
            passes unsplit.
    """
    row = [Action(stage, FORWARD, number) for stage, number in forwards[:ahead]]
    for count, (stage, number) in enumerate(backwards):
        row.append(Action(stage, BACKWARD if late is None else INPUT, number))
        if late is not None and count >= late:
            row.append(Action(backwards[count - late][0], WEIGHT, backwards[count - late][1]))
        row += [Action(stage, FORWARD, number) for stage, number in forwards[ahead + count : ahead + count + 1]]
    owed = backwards[len(backwards) - min(late or 0, len(backwards)) :]
    return row_of(row + [Action(stage, WEIGHT, number) for stage, number in owed])


def _single(ahead: Callable[[int, int], int], late: Callable[[int], int] | None = None) -> Rule:
    """Return a function that generates a rank's actions, for a pipeline schedule with one stage per rank.

    Args:
        ahead: Maps (distance to the last rank, number of micro-batches) to the number of warm-up forward passes.
        late: Maps the rank to the number of backward passes by which it defers its weight gradients.
    """

    def rule(ranks: int, micro_batches: int, rank: int) -> tuple[Cell, ...]:
        passes = [(rank, number) for number in range(micro_batches)]
        return _alternating(passes, passes, ahead(ranks - 1 - rank, micro_batches), late and late(rank))

    return rule


def _interleaved(chunks: int, hops: int, split: bool) -> Rule:
    """Return a function that generates a rank's actions, for an interleaved pipeline schedule.

    Rank r holds stages r, r + ranks, and so on. Micro-batches pass through the stages in groups of equal size.

    Args:
        chunks: Number of stages per rank.
        hops: Number of warm-up forward passes that a rank runs in addition to those of the next rank.
        split: Whether to split each backward pass into input and weight gradients.
    """

    def rule(ranks: int, micro_batches: int, rank: int) -> tuple[Cell, ...]:
        rounds = max(1, micro_batches // ranks)
        if micro_batches % rounds:
            raise ValueError(
                f"cannot split {micro_batches} micro-batches into equal rounds on {ranks} ranks; use a multiple of "
                f"{ranks}, or fewer than {2 * ranks}"
            )
        each = micro_batches // rounds
        passes = [
            (chunk * ranks + rank, first * each + number)
            for first in range(rounds)
            for chunk in range(chunks)
            for number in range(each)
        ]
        last = (2 * rank + (chunks - 1) * ranks, 0)
        backwards = [(last[0] - stage, number) for stage, number in passes]
        ahead = (chunks - 1) * each + hops * (ranks - 1 - rank) + 1
        return _alternating(passes, backwards, ahead, rank if split else None)

    return rule


# --- schedules in which two streams of micro-batches cross on each rank ---


class _RowBuilder:
    """Builds the action sequence of a rank that holds two pipeline stages, numbered 0 and 1 locally.

    Each stage processes its micro-batches in order.

    Args:
        stages: The global indices of the two stages.
        first: The first micro-batch of each stage.
    """

    def __init__(self, stages: tuple[int, int], first: tuple[int, int] = (0, 0)) -> None:
        self.cells: list[Cell] = []
        self._stages, self._first = stages, first
        self._done = dict.fromkeys([kind + chunk for kind in (FORWARD, BACKWARD) for chunk in "01"], 0)
        self._pending_weights: deque[Action] = deque()

    def add(self, actions: str, times: int = 1) -> None:
        """Append the space-separated actions in `actions`, repeated `times` times.

        `F0` is the next forward pass of local stage 0, and `I1` the next input gradient of local stage 1. `W` is the
        oldest pending weight gradient, and `W1` the oldest of local stage 1. `F0&B1` overlaps two actions.
        """
        for _ in range(times):
            self.cells += [tuple(map(self._next, word.split("&"))) for word in actions.split()]

    def _next(self, word: str) -> Action:
        kind, chunk = word[0], word[1:]
        if kind == WEIGHT:
            owed = next(each for each in self._pending_weights if not chunk or each.stage == self._stages[int(chunk)])
            self._pending_weights.remove(owed)
            return owed
        counter = (FORWARD if kind == FORWARD else BACKWARD) + chunk
        action = Action(self._stages[int(chunk)], kind, self._first[int(chunk)] + self._done[counter])
        self._done[counter] += 1
        if kind == INPUT:
            self._pending_weights.append(action._replace(kind=WEIGHT))
        return action


def _zbv(ranks: int, micro_batches: int, rank: int) -> tuple[Cell, ...]:
    """Return a rank's actions in ZBV, the zero-bubble schedule that places two stages per rank in a V shape.

    The actions are generated for at least `2 * ranks - 1` micro-batches, and the surplus ones are then dropped.
    """
    most, left = max(2 * ranks - 1, micro_batches), ranks - rank
    row = _RowBuilder((rank, 2 * ranks - 1 - rank))
    row.add("F0", 2 * left - 1)
    row.add("F1 F0", rank)
    row.add("F1 I1 W1", left)
    row.add("F0 I0 W0 F1 I1 W1", most - (ranks + left - 1))
    row.add("I0 W0 F1 I1 W1", left - 1)
    row.add("I0 I1", rank)
    row.add("I0 W0", left)
    row.add("W1", rank)
    row.add("W0", rank)
    return tuple(cell for cell in row.cells if cell[0].micro_batch < micro_batches)


def _crossing(row: _RowBuilder, depth: int, micro_batches: int, place: int) -> tuple[Cell, ...]:
    """Return a rank's actions in DualPipe or DualPipeV. `place` is its distance from the nearer end of the pipeline."""
    inner = depth - 1 - place
    row.add("F0", 2 * inner)
    row.add("F0 F1", place + 1)
    row.add("I1 W F1", inner)
    for number in range(micro_batches - 2 * depth + place + 1):
        row.add("F0 B1" if number == 0 and not inner else "F0&B1")
        row.add("F1&B0")
    row.add("B1 F1&B0", inner)
    for number in range(2 * (place + 1)):  # the second half defers its weight gradients
        row.add(("B" if number < place + 1 else "I") + "10"[number % 2])
    row.add("W I0", inner)
    row.add("W", place + 1)
    return tuple(row.cells)


def _dualpipe_v(ranks: int, micro_batches: int, rank: int) -> tuple[Cell, ...]:
    """Return a rank's actions in DualPipeV, where a micro-batch passes through all ranks and back in a V shape."""
    _check_micro_batches(ranks, micro_batches)
    return _crossing(_RowBuilder((rank, 2 * ranks - 1 - rank)), ranks, micro_batches, rank)


def _dualpipe(ranks: int, micro_batches: int, rank: int) -> tuple[Cell, ...]:
    """Return a rank's actions in DualPipe: two model replicas in opposite directions, each with half the batch."""
    _check_micro_batches(ranks, micro_batches)
    if ranks % 2 or micro_batches % 2:
        raise ValueError(f"the numbers of ranks and micro-batches must both be even, got {ranks} and {micro_batches}")
    directions = [(rank, 0), (2 * ranks - 1 - rank, micro_batches // 2)]
    if rank >= ranks // 2:
        directions.reverse()  # these ranks are nearer to the first stage of the second replica
    (stage0, first0), (stage1, first1) = directions
    row = _RowBuilder((stage0, stage1), (first0, first1))
    return _crossing(row, ranks // 2, micro_batches // 2, min(rank, ranks - 1 - rank))


def _check_micro_batches(ranks: int, micro_batches: int) -> None:
    if micro_batches < 2 * ranks:
        raise ValueError(f"{ranks} ranks require at least {2 * ranks} micro-batches, got {micro_batches}")


# --- registry ---

Rule = Callable[[int, int, int], tuple[Cell, ...]]  # (ranks, micro-batches, rank) -> the rank's row
RULES: dict[str, tuple[Rule, int]] = {  # name -> (rule, stages that a micro-batch passes per rank)
    "gpipe": (_single(lambda hops, count: count), 1),
    "1f1b": (_single(lambda hops, count: hops + 1), 1),
    "eager-1f1b": (_single(lambda hops, count: 2 * hops + 1), 1),
    "zb-h1": (_single(lambda hops, count: hops + 1, lambda rank: rank), 1),
    "zb-h2": (_single(lambda hops, count: 2 * hops + 1, lambda rank: 2 * rank), 1),
    "zbv": (_zbv, 2),
    "dualpipe": (_dualpipe, 1),
    "dualpipev": (_dualpipe_v, 2),
}
INTERLEAVED = {"interleaved": (2, False), "interleaved-zb": (1, True)}  # name -> (hops, split)
NAMES = (*RULES, *INTERLEAVED)


def make(name: str, ranks: int, micro_batches: int) -> Order:
    """Build one of the built-in pipeline schedules.

    Args:
        name: One of `NAMES`. Interleaved schedules have two stages per rank, unless a suffix such as `interleaved:4`
            gives another number.
        ranks: Number of pipeline ranks.
        micro_batches: Number of micro-batches per step.

    Returns:
        The validated schedule.

    Raises:
        ValueError: If the name is unknown, the schedule does not support this number of ranks and micro-batches, or
            it exceeds the size limit.
    """
    rule, each = _rule_of(name)
    if min(ranks, micro_batches) < 1:
        raise ValueError(f"a pipeline needs at least 1 rank and 1 micro-batch, got {ranks} and {micro_batches}")
    check_passes(name, ranks, passes_of(name, ranks, micro_batches))
    try:
        rows = tuple(rule(ranks, micro_batches, rank) for rank in range(ranks))
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    return checked(Order(name, rows, each * ranks))


def passes_of(name: str, ranks: int, micro_batches: int) -> int:
    """Return the number of forward passes in a built-in schedule, without building it."""
    return _rule_of(name)[1] * ranks * micro_batches


def _rule_of(name: str) -> tuple[Rule, int]:
    """Look up a built-in pipeline schedule: (function generating a rank's actions, stages per rank and replica)."""
    family, _, stages = name.partition(":")
    if family not in NAMES or (stages and (family in RULES or not stages.isdecimal() or int(stages) < 1)):
        raise ValueError(f"there is no pipeline schedule {name!r}; choose from {', '.join(NAMES)}, interleaved:4")
    each = int(stages or 2)
    return RULES.get(family) or (_interleaved(each, *INTERLEAVED[family]), each)
