"""Which rank is what in a run with a preset, and what each is made of."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.asynchrony.decisions import MergePolicy
from hpcdist.asynchrony.local_steps import Delays, LocalSteps
from hpcdist.asynchrony.log import Record, Replay
from hpcdist.asynchrony.presets import GRADIENTS
from hpcdist.asynchrony.samples import Clients, Everything, Samples, deal
from hpcdist.asynchrony.server import Recorder, Send, Server
from hpcdist.asynchrony.shard import KNOWN, PARAMETERS, Shard
from hpcdist.asynchrony.worker import Worker
from hpcdist.asynchrony.worker_pool import WorkerPool
from hpcdist.data.dataset import Dataset
from hpcdist.data.prefetch import SampleCache
from hpcdist.data.sampler import Sampler, part
from hpcdist.models import Model
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import layers_of
from hpcdist.optim.optimizer import Optimizer
from hpcdist.train.config import Config


@dataclass(frozen=True)
class RoleAssignment:
    """Which rank is what: servers come first, then those that learn, then those that are spared.

    Attributes:
        size: Ranks.
        servers: How many.
        spares: How many.
        workers: How many, of all ranks that learn.
        first: Number of the first worker; those before were of earlier starts.
    """

    size: int
    servers: int
    spares: int
    workers: int
    first: int = 0

    @classmethod
    def of(cls, config: Config, size: int, first: int = 0) -> RoleAssignment:
        """Who is what on so many ranks.

        Raises:
            ValueError: there are too few of them, or more than there is to do.
        """
        busy, rules = size - config.servers - config.spares, config.waits
        if busy < 1:
            raise ValueError(
                f"of {size} ranks {config.servers} serve the parameters and {config.spares} are spared: start one more "
                "at least, to learn"
            )
        workers = max(rules.round, busy)
        if workers > config.batch:
            raise ValueError(f"{workers} workers cannot share the {config.batch} samples of a step: raise --batch")
        if rules.clients and workers > rules.clients:
            raise ValueError(f"{workers} workers want as many clients, and there are {rules.clients}: raise clients")
        return cls(size, config.servers, config.spares, workers, first)

    @property
    def others(self) -> range:
        """Ranks that are no servers."""
        return range(self.servers, self.size)

    @property
    def busy(self) -> range:
        """Ranks that learn."""
        return range(self.servers, self.size - self.spares)

    @property
    def ranks(self) -> dict[int, int]:
        """Worker -> rank."""
        return {self.first + number: self.busy[number % len(self.busy)] for number in range(self.workers)}


@dataclass(frozen=True)
class RoleFactory:
    """What roles are made of.

    Attributes:
        cast: Which rank is what.
        config: The settings.
        model: What learns.
        data: Open.
        send: Sends a message to a rank.
        record: A run to be repeated, if any.
        delays: What workers wait for besides.
    """

    cast: RoleAssignment
    config: Config
    model: Model
    data: Dataset
    send: Send
    record: Record | None = None
    delays: Delays = field(default_factory=Delays)

    @property
    def parts(self) -> list[slice]:
        """Where each part of the parameters is; servers own them in turn."""
        count = self.config.waits.fragments * self.cast.servers
        return [part(self.model.size, number, count) for number in range(count)]

    @property
    def marks(self) -> list[int]:
        """Numbers of merged samples after which the state is looked at: epochs, checkpoints, and the end."""
        epoch, end = self.data.sizes["train"], self.config.epochs * self.data.sizes["train"]
        every = self.config.checkpoint_every * self.config.batch
        return sorted({*range(epoch, end + 1, epoch), *(range(every, end, every) if every else ())})

    def server(
        self, rank: int, keeper: Recorder, arrays: Mapping[str, NDArray[Any]], merges: list[list[int]]
    ) -> Server:
        """A server.

        Args:
            rank: Its own.
            keeper: Keeps what must last.
            arrays: Of a checkpoint, if it goes on from one.
            merges: Version and samples of each part, likewise.
        """
        values, shards = self.model.initialize(self.config.seed), []
        for number in range(rank, len(self.parts), self.cast.servers):
            ends = self.parts[number]
            shard = Shard(number, ends, self._stepping(values, ends), self.config.codec)
            if arrays:
                self._restore(shard, arrays, merges)
            decided = self.record.decisions.get(number, []) if self.record else None
            workers = [*self.cast.ranks]
            shards.append(
                (
                    shard,
                    MergePolicy(self.config.waits, workers, time.monotonic()) if decided is None else Replay(decided),
                )
            )
        known = {} if self.record else self.cast.ranks
        spares = () if rank or self.record else self.cast.others[len(self.cast.busy) :]
        return Server(shards, known, self.cast.others, spares, self.send, keeper, self._pace, self.marks)

    def _stepping(self, values: NDArray[np.float32], ends: slice) -> Optimizer:
        """What steps along merged updates of a part."""
        config, rules = self.config, self.config.waits
        if rules.sends != GRADIENTS:
            return self._optimizer(rules.outer, values, ranges=[(ends.start, ends.stop)], momentum=rules.momentum)
        decay = {"weight_decay": config.weight_decay, **config.momentum_of_optimizer()}
        return self._optimizer(config.optimizer, values, ranges=[(ends.start, ends.stop)], **decay)

    def _optimizer(self, name: str, values: NDArray[np.float32], **how: Any) -> Optimizer:
        return OPTIMIZERS[name].make(values, layers_of(self.model.shapes), **how)

    def _pace(self, seen: int) -> tuple[float, float | None]:
        """Learning rate and momentum of a server's step."""
        rules = self.config.waits
        if rules.sends != GRADIENTS:
            return rules.rate, None
        pace = self.config.policy_for(self.data.sizes["train"]).at(seen // self.config.batch, seen)
        return pace.rate, pace.momentum

    def _restore(self, shard: Shard, arrays: Mapping[str, NDArray[Any]], merges: list[list[int]]) -> None:
        """Bring a part to where it was in a checkpoint, which may have had more or fewer parts."""
        same = len(merges) == len(self.parts)
        for name, values in shard.state().items():
            found = whole(arrays, PARAMETERS if name == KNOWN and not same else name, [*self.model.shapes])
            if found.size == self.model.size:
                values[...] = found[shard.ends]
            else:
                values[...] = found[shard.number] if same else found.max()
        version, seen = (
            merges[shard.number] if same else (max(each[0] for each in merges), min(each[1] for each in merges))
        )
        shard.go_on(version, seen)

    def crew(self, rank: int) -> WorkerPool:
        """The workers of a rank."""
        owners = [(ends, number % self.cast.servers) for number, ends in enumerate(self.parts)]
        samples, data, config = self._samples(), SampleCache(self.data), self.config

        def make(number: int) -> Worker:
            own = self.model.initialize(config.seed)
            decay = {"weight_decay": config.weight_decay, **config.momentum_of_optimizer()}
            optimizer = self._optimizer(config.optimizer, own, **decay)
            policy = config.policy_for(self.data.sizes["train"])
            policy = replace(policy, rate=policy.rate * config.waits.inner)
            learner = LocalSteps(self.model, data, samples, optimizer, policy, self.delays)
            return Worker(number, learner, config.waits, owners, self.send, config.batch, config.codec, self.record)

        def join(number: int) -> Worker:
            if number not in mine:
                self.delays.join()
            return make(number)

        numbers = self.record.ranks if self.record else self.cast.ranks
        mine = [number for number, its in numbers.items() if self._here(its) == rank]
        return WorkerPool(join, mine, [server for _, server in owners], self.send, bool(self.record))

    def _here(self, rank: int) -> int:
        """The rank that has the workers of a rank of the run that is repeated, on any number of ranks."""
        others = self.cast.others
        return others[(rank - self.cast.servers) % len(others)]

    def _samples(self) -> Samples:
        """Who takes which."""
        config, rules, sizes = self.config, self.config.waits, self.data.sizes
        if not rules.clients:
            sampler = Sampler(sizes["train"], config.seed, self.data.block, self.data.window)
            return Everything(sampler, config.batch, self.cast.workers)
        owned = deal(self.data.labels("train"), rules.clients, rules.skew, config.seed)
        return Clients(owned, config.batch, self.cast.workers, rules.steps, config.seed)


def whole(arrays: Mapping[str, NDArray[Any]], name: str, layers: list[str]) -> NDArray[Any]:
    """An array of all parts, from a checkpoint, where parameters stand by layer.

    Raises:
        ValueError: it is not there.
    """
    full = stored_name(name)
    if full in arrays:
        return arrays[full]
    if missing := [layer for layer in layers if f"{full}/{layer}" not in arrays]:
        raise ValueError(f"the checkpoint has no {full}/{missing[0]}: it was made by another optimizer or codec")
    return np.concatenate([arrays[f"{full}/{layer}"].ravel() for layer in layers])


def stored_name(name: str) -> str:
    """What a checkpoint calls an array of a part."""
    return name if name == PARAMETERS else f"server/{name}"
