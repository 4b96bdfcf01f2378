"""Sums of gradients over all ranks: of a bucket as it is, or of what stands for it in fewer bytes.

A sum runs like a plan. It is one all-reduce, or several with work before, between and after them: `Sum.steps` reads
like the algorithm in its paper.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.plan import Plan
from hpcdist.executor.progress_thread import AUTO, CALLS
from hpcdist.optim.layers import Layer
from hpcdist.optim.optimizer import clip

Floats = NDArray[np.float32]
Planned = Callable[..., Plan]  # an all-reduce of an array, with a codec if it is named


@dataclass(frozen=True)
class Task:
    """What is to be added up.

    Attributes:
        comm: Over which ranks.
        values: [n], the bucket; where each rank's numbers are, and then their sum.
        layers: Of the bucket.
        plan: Makes plans, as `hpcdist.plan` does, by the algorithm that was chosen. Collective.
    """

    comm: MPI.Intracomm
    values: Floats
    layers: Sequence[Layer]
    plan: Planned

    def views(self) -> list[Floats]:
        """The part of each layer, with its shape."""
        first = self.layers[0].start
        return [self.values[each.start - first : each.stop - first].reshape(each.shape) for each in self.layers]


class Sum:
    """The sum of a bucket by one all-reduce.

    Attributes:
        plan: By which most bytes travel.
        corrects: Whether what it sums up has momentum, and is clipped, already.
        norms: Of the gradients of all layers, where what comes out has others.
        plain: Steps in which gradients travel as they are, before `steps` begins: the first are the largest, and what
            codecs lose of them would come when it is no longer of use.
    """

    corrects = False
    plain = 0
    norms: Floats | None = None

    def __init__(self, task: Task, plan: Plan) -> None:
        self.task, self.values, self.plan = task, task.values, plan
        self._steps: Iterator[Plan] = iter(())
        self._current: Plan | None = None  # which runs
        self._early: Plan | None = None  # of gradients as they are
        self._progress = AUTO
        self._before: list[Floats] | None = None  # what was kept before this run, if that may have to be put back

    # --- what each kind does in its own way ---

    def steps(self) -> Iterator[Plan]:
        """Each all-reduce when its numbers are there; when the next is asked for, it is complete."""
        yield self.plan

    def prepare(self, step: int, momentum: float) -> None:
        """Collective: hear how many steps are done, and what the optimizer keeps of its velocity."""
        if step < self.plain and not self._early:
            self._early = self.beside(self.values)
        elif step >= self.plain and self._early:
            self._early.close()
            self._early = None

    @property
    def apart(self) -> dict[str, Floats]:
        """Arrays [n] of which each rank keeps its own, for later runs. Their sums over all ranks are what matters."""
        return {}

    @property
    def alike(self) -> dict[str, Floats]:
        """Arrays that are kept for later runs, and are the same on all ranks."""
        return {}

    # --- what is common to all: see `Plan` ---

    def beside(self, values: Floats) -> Plan:
        """Another all-reduce, by the same algorithm, which a checkpoint names. Collective."""
        return self.task.plan(values, algorithm=self.plan.algorithm)

    def start(self) -> None:
        """Begin."""
        if self._before is not None:
            self._before = [kept.copy() for kept in self._kept]
        self._steps, self._progress = iter([self._early]) if self._early else self.steps(), AUTO
        self._go_on()

    def _go_on(self) -> None:
        self._current = next(self._steps, None)
        if self._current:
            self._current.start(self._progress)

    def test(self) -> bool:
        """Go on as far as possible without waiting; whether the sum is there."""
        while self._current and self._current.test():
            self._go_on()
        return self._current is None

    @property
    def in_background(self) -> bool:
        """Whether a thread goes on with it."""
        return bool(self._current and self._current.in_background)

    def detach_progress(self) -> None:
        """Leave it to no thread any more."""
        self._progress = CALLS
        if self._current:
            self._current.detach_progress()

    def describe(self) -> str:
        """For whom it waits."""
        return (self._current or self.plan).describe()

    @property
    def plans(self) -> list[Plan]:
        """All that run in `steps`."""
        return [self.plan]

    @property
    def payload(self) -> int:
        """Bytes of the messages that this rank sends."""
        return sum(plan.payload for plan in ([self._early] if self._early else self.plans))

    def close(self) -> None:
        """Collective."""
        for plan in [*self.plans, *([self._early] if self._early else [])]:
            plan.close()

    # --- runs that do not count ---

    @property
    def _kept(self) -> list[Floats]:
        return [*self.apart.values(), *self.alike.values()]

    def remember(self) -> None:
        """From now on, be able to `forget`."""
        self._before = []

    def forget(self) -> None:
        """Keep what was kept before the last run, as if that had not been."""
        for kept, before in zip(self._kept, self._before or [], strict=True):
            kept[...] = before


def whole(task: Task) -> Sum:
    """The sum of gradients as they are."""
    return Sum(task, task.plan(task.values))


class Coded(Sum):
    """A codec at every hop; what messages lose is made up for later on."""

    def __init__(self, task: Task, codec: str) -> None:
        super().__init__(task, task.plan(task.values, codec=codec))

    @property
    def apart(self) -> dict[str, Floats]:
        """What messages of this rank have lost."""
        return {"lost": self.plan.coded.kept} if self.plan.coded else {}


class DeepCompression(Coded):
    """The largest numbers of each rank's velocity; the others wait, and grow, until they are sent.

    Y. Lin et al., "Deep Gradient Compression", ICLR 2018. The velocity is kept here and not by the optimizer, which
    would give what comes late the momentum of now ("momentum correction"); what was sent starts from 0 ("factor
    masking"). Gradients are clipped by each rank, bucket by bucket. In the first steps more is sent.

    Args:
        task: The bucket.
        part: Of the numbers that is sent, in the end.
        warmup: Steps in which it is more.
        clip: Largest norm of the gradient over all ranks; 0 for any.
    """

    corrects = True
    WARMUP = (0.25, 0.0625, 0.015625, 0.004)  # parts

    def __init__(self, task: Task, part: float, warmup: int = 0, clip: float = 0.0) -> None:
        super().__init__(task, f"topk:{part}")
        self.part, self._now, self._warmup, self._clip = part, part, warmup, clip
        self.velocity, self.momentum = np.zeros_like(task.values), 0.0
        self._layers = task.views()
        self.norms = norms = np.zeros(len(self._layers), np.float32)
        self._norms, self._adds = norms, self.beside(norms)

    def prepare(self, step: int, momentum: float) -> None:
        """Take the part of this step: messages of another length want another plan."""
        self.momentum = momentum
        part, stage = self.part, len(self.WARMUP) * step // max(1, self._warmup)
        if step < self._warmup:
            part = max(part, self.WARMUP[stage])
        if part != self._now:
            before, self.plan, self._now = self.plan, self.task.plan(self.values, codec=f"topk:{part}"), part
            if self.plan.coded and before.coded:
                self.plan.coded.kept[:] = before.coded.kept
            before.close()

    def steps(self) -> Iterator[Plan]:
        """One step of algorithm 4 there."""
        if self._clip:
            norm = math.sqrt(np.vdot(self.values, self.values))
            clip(self.values, norm, self._clip / math.sqrt(self.task.comm.size))
        self._norms[:] = [np.vdot(layer, layer) for layer in self._layers]
        yield self._adds
        np.sqrt(self._norms, out=self._norms)  # as if ranks had nothing but noise
        self.velocity *= self.momentum
        self.velocity += self.values
        self.values[...] = self.velocity
        yield self.plan
        if coded := self.plan.coded:
            np.copyto(self.velocity, 0, where=coded.sent & (coded.kept == 0))

    @property
    def plans(self) -> list[Plan]:
        """Of velocities, and of norms."""
        return [self.plan, self._adds]

    @property
    def apart(self) -> dict[str, Floats]:
        """Beside what was not sent, the velocity."""
        return {**super().apart, "velocity": self.velocity}


class Majority(Sum):
    """The sign that most ranks see, times a magnitude for each layer.

    J. Bernstein et al., "signSGD with Majority Vote", ICLR 2019. The magnitude makes it suit all optimizers with their
    usual rates: the root of the sum of squares of the ranks' mean magnitudes, as if they had nothing but noise.
    """

    def __init__(self, task: Task) -> None:
        self._layers = task.views()
        self._magnitudes = np.zeros(len(self._layers), np.float32)
        super().__init__(task, task.plan(task.values, codec=f"votes:{task.comm.size}"))
        self._adds = self.beside(self._magnitudes)

    def steps(self) -> Iterator[Plan]:
        """Magnitudes, then votes."""
        self._magnitudes[:] = [np.abs(layer).mean() ** 2 if layer.size else 0 for layer in self._layers]
        yield self._adds
        self.values[...] = np.sign(self.values)  # in place NumPy takes six times as long
        yield self.plan
        for layer, magnitude in zip(self._layers, self._magnitudes, strict=True):
            np.multiply(np.sign(layer), math.sqrt(magnitude), out=layer)

    @property
    def plans(self) -> list[Plan]:
        """Of votes, and of magnitudes."""
        return [self.plan, self._adds]
