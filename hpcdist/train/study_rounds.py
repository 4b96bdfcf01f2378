"""Time the trainers of a study in turns, so that each shows the throughput that it would sustain alone.

Where a pause changes the next steps, a turn begins with untimed ones. They use up the batches that were read ahead,
warm the caches for short steps, and leave the work that one step leaves to the next. Otherwise every step counts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import perf_counter

import numpy as np
from mpi4py import MPI

from hpcdist.algorithms.custom import is_own_function
from hpcdist.collectives.run.explicit.function import guarded_call
from hpcdist.device.clock import clock_of
from hpcdist.device.host import CPU
from hpcdist.functions.failures import WrongFunctionError
from hpcdist.sweep.timing import LONG_CALL
from hpcdist.train.output.study_results import StudyPoint, Turn
from hpcdist.train.step.trainer import Trainer
from hpcdist.transport.mpi import transport_of
from hpcdist.util.display import Progress
from hpcdist.util.sampling import order

WARMUP = 3  # steps
ROUNDS = 9
TURN_SECONDS = 0.25  # of timed steps, for the slowest trainer
MOST_STEPS = 20  # in such a turn
# Uneven steps, as with stalls, get further rounds with longer turns.
UNCERTAINTY = 0.1  # of a mean, above which they are run
EXTRA_ROUNDS = 6
EXTRA_LENGTH = 16  # times that of a usual turn

Case = tuple[Trainer, StudyPoint]


class Rounds:
    """The rounds of one rank count. All methods are collective over `team`.

    Args:
        team: The ranks that train.
        cases: Each trainer, and the point that gets its turns.
        poll: Called before each turn. It may raise on all ranks, to stop.
        skip: Called with the point of a user's function that has raised an exception, which gets no further turn.
    """

    def __init__(
        self,
        team: MPI.Intracomm,
        cases: Sequence[Case],
        poll: Callable[[], None],
        skip: Callable[[StudyPoint, WrongFunctionError], None],
    ) -> None:
        self._team = team
        self._cases = cases
        self._poll = poll
        self._skip = skip

    def run(self, rounds: int, label: str, save: Callable[[], object]) -> None:
        """Warm up, and run at least `rounds` rounds. `save` is called after each."""
        with Progress(self._team.rank, [1] * (1 + rounds)) as progress:
            progress.show(0, f"{label}, warm-up")
            seconds = []
            for trainer, point in self._cases:
                with self._skipping(point):
                    seconds.append(self._warm_up(trainer))
            for number in range(rounds + EXTRA_ROUNDS):
                if not any(number < rounds or _is_uncertain(point) for _, point in self._cases):
                    return
                longest = max(seconds)
                progress.show(min(number + 1, rounds), f"{label}, round {number + 1}")
                length = 1 if number < rounds else EXTRA_LENGTH
                steps = max(1, int(length * min(MOST_STEPS, TURN_SECONDS / longest)))
                self._round(number, steps, is_short=longest < LONG_CALL)
                save()
                seconds = [point.spread.median for _, point in self._cases]

    @contextmanager
    def _skipping(self, point: StudyPoint) -> Iterator[None]:
        try:
            yield
        except WrongFunctionError as error:
            self._cases = [case for case in self._cases if case[1] is not point]
            self._skip(point, error)

    def _warm_up(self, trainer: Trainer) -> float:
        """Return the seconds of the shortest step of the warm-up."""
        config = trainer.config
        steps = WARMUP + (2 * config.warmup if config.codec else 0)  # a codec starts late
        return min(self._turn(trainer, 0, 1).seconds[0] for _ in range(steps))

    def _round(self, number: int, steps: int, is_short: bool) -> None:
        turns = []
        for trainer, point in order(self._cases, number):
            depth = trainer.loader.depth
            parts = trainer.batches.parts
            leaves_work = trainer.config.split or trainer.config.device != CPU
            untimed = max(math.ceil(depth / parts), int(is_short or leaves_work))
            period = max(1, depth // math.gcd(depth, parts))  # steps between two waves of the workers' batches
            # The lengths follow no period, so that a regular stall cannot always fall on the untimed steps.
            periods = math.ceil(steps / period) + number.bit_count() % 2
            with self._skipping(point):
                turns.append((point, self._turn(trainer, untimed, periods * period)))
        for point, turn in turns:  # only whole rounds count
            point.turns.append(turn)

    def _turn(self, trainer: Trainer, untimed: int, timed: int) -> Turn:
        """Take steps without a pause, and leave nothing running that could slow the next trainer."""
        self._poll()
        ends = np.empty(untimed + timed)
        loading = np.empty(untimed + timed)

        def take_steps() -> None:
            self._team.Barrier()
            began = perf_counter()
            for step in range(untimed + timed):
                trainer.step()
                ends[step] = perf_counter() - began
                loading[step] = trainer.stragglers.last.loading

        if is_own_function(name := trainer.config.algorithm):
            guarded_call(transport_of(self._team), name, take_steps)
        else:
            take_steps()
        trainer.updater.settle()
        trainer.loader.settle()
        clock_of(trainer.device).synchronize()
        # A step ends with its last rank. The longest of the ranks' durations would count a delay again, as a wait.
        self._team.Allreduce(MPI.IN_PLACE, ends, MPI.MAX)
        self._team.Allreduce(MPI.IN_PLACE, loading, MPI.MAX)
        seconds = np.diff(ends, prepend=0)
        return Turn(seconds[untimed:].tolist(), loading[untimed:].tolist(), seconds[:untimed].tolist())


def _is_uncertain(point: StudyPoint) -> bool:
    """Return whether the mean step has a wide spread, or may have missed stalls that the untimed steps have met."""
    step = point.spread
    everything = [seconds for turn in point.turns for seconds in (*turn.untimed, *turn.seconds)]
    return max(step.high, float(np.mean(everything))) > (1 + UNCERTAINTY) * step.median
