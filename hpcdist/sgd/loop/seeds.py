"""Make random numbers a function of the position in the loop, so that no generator's state needs saving.

Data workers import this module, so it must not import MPI.
"""

from __future__ import annotations

import pickle
import random
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import numpy as np
import xxhash

from hpcdist.util.user_code import set_seeds

PART = "part "  # precedes the name of a generator that is a part of the run
UNSEEDED = "torch is unseeded"  # among the bases: 1 if PyTorch's seed has more than 32 bits, as a random one has
Own = list[tuple[str, int, Any]]  # the name, the base seed and the object of each of the program's own generators

_of_batches: Own = []  # those that this process seeds for each batch that it reads


def mixed(*key: object) -> int:
    """Return a 32-bit seed that depends on each element of `key`."""
    return xxhash.xxh32_intdigest(repr(key).encode())


def is_generator(value: object) -> bool:
    """Return whether `value` is a random number generator of Python, NumPy or PyTorch."""
    is_torch = "torch" in sys.modules and isinstance(value, sys.modules["torch"].Generator)
    return is_torch or isinstance(value, random.Random | np.random.Generator | np.random.RandomState)


def generator_state(value: Any) -> bytes | None:
    """Return the state of a generator of random numbers, or None for any other object."""
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state).encode()
    if isinstance(value, np.random.RandomState):
        return repr(value.get_state()[2:]).encode() + value.get_state()[1].tobytes()
    if type(value) is random.Random:
        return repr(value.getstate()).encode()
    is_torch = "torch" in sys.modules and isinstance(value, sys.modules["torch"].Generator)
    return value.get_state().numpy().tobytes() if is_torch else None


class Seeds:
    """Seeds the global generators and the program's own.

    Each base seed comes from its generator, so ranks that the program has seeded alike stay alike, and others differ.

    Args:
        generators: The program's own generators by name.
        stored: The `bases` of the run that is resumed.

    Attributes:
        bases: The base seed of each generator by name.
        of_epoch: Those that replace them in this epoch, because the program has seeded its generators again.
    """

    def __init__(self, generators: Mapping[str, Any], stored: Mapping[str, int]) -> None:
        torch = sys.modules.get("torch")
        of_gpu = torch.cuda.initial_seed() if torch and torch.cuda.is_initialized() else 0
        self.bases = {
            "random": _base_of(random),
            "numpy": _base_of(np.random),
            "torch": mixed(torch.initial_seed(), of_gpu) if torch else 0,
            "cupy": _cupy_base(),
            UNSEEDED: int(not stored and bool(torch and torch.initial_seed() >> 32)),
            **stored,
        }
        self._torch_base = self.bases["torch"]
        self._torch_seed = 0
        self.of_epoch: dict[str, int] = {}
        self._states: dict[str, int] = {}  # when the epoch began
        self._own: dict[str, tuple[str, int, Any]] = {}
        _of_batches.clear()
        for name, generator in generators.items():
            self.add(PART + name, generator)

    def add(self, name: str, generator: Any) -> None:
        """Seed `generator` too from now on."""
        self._own[name] = name, self.bases.setdefault(name, _base_of(generator)), generator
        _of_batches[:] = self._own.values()

    @property
    def generators(self) -> list[Any]:
        """The program's own generators."""
        return [generator for _, _, generator in self._own.values()]

    def for_workers(self, own_start: Callable[[int], None] | None) -> Callable[[int], None]:
        """Return a `worker_init_fn` that brings the generators among the parts to a worker that is not forked.

        They are pickled together with the data set, so they stay the objects that it holds. PyTorch's are left out.
        """
        own = [each for each in self._own.values() if each[0].startswith(PART) and not hasattr(each[2], "manual_seed")]
        script = vars(sys.modules["__main__"])
        aliases = {alias: each[:2] for each in self._own.values() for alias in script if script[alias] is each[2]}
        return partial(_begin_worker, own, aliases, own_start)

    def begin_epoch(self, epoch: int) -> None:
        """Seed all generators for the code above the inner loop."""
        self._torch_base = self.bases["torch"]
        self.of_epoch = {}
        self.apply("epoch", epoch)
        self._states = self._present_states()

    def follow_program(self, names_seed: Callable[[], bool], stored: Mapping[str, int] | None) -> None:
        """Derive the rest of the epoch from the program's seeds, if it has set any in this epoch.

        Args:
            names_seed: Returns whether the code above the inner loop mentions a seed. Except in PyTorch's global
                generator, nothing else distinguishes a new seed from a draw.
            stored: The `of_epoch` of the run that has stopped in this epoch.
        """
        torch = sys.modules.get("torch")
        has_seeded = bool(torch and torch.initial_seed() != self._torch_seed)
        if torch and has_seeded:
            self._torch_base = mixed(torch.initial_seed())
        if stored is not None:
            self.of_epoch = dict(stored)
            return
        changed = {name: state for name, state in self._present_states().items() if state != self._states.get(name)}
        if changed and (has_seeded or names_seed()):
            self.of_epoch = changed

    def _present_states(self) -> dict[str, int]:
        states = {name: generator_state(generator) for name, _, generator in self._own.values()}
        states["numpy"] = pickle.dumps(np.random.get_state(legacy=False))  # noqa: NPY002
        digests = {name: xxhash.xxh32_intdigest(state) for name, state in states.items() if state}
        return digests | {"random": mixed(hash(random.getstate()[1])), "cupy": _cupy_base()}

    def apply(self, *key: object) -> None:
        """Seed all generators as a function of `key`."""
        place = mixed(*key)
        self._torch_seed = self._torch_base ^ place
        bases = self.bases | self.of_epoch if self.of_epoch else self.bases
        set_seeds(bases["random"] ^ place, bases["numpy"] ^ place, self._torch_seed)
        _seed_own(((name, bases[name], generator) for name, _, generator in self._own.values()), place)
        for generator in _cupy_generators():
            generator.seed(bases["cupy"] ^ place)

    def for_batch(self, *key: object) -> tuple[int, int]:
        """Return the seeds of the global and the own generators for reading a batch.

        As in PyTorch's workers, they follow PyTorch's seed. The own ones stay repeatable if that is random.
        """
        seed = mixed(self.bases.get("loader", self._torch_base), *key)
        return seed, mixed(*key) if self.bases[UNSEEDED] else seed


def seeded(seed: int, own: int, indices: Any) -> Any:
    """Seed this process for reading a batch, and return the batch's `indices`."""
    set_seeds(seed, seed ^ 1, seed ^ 2)  # with one seed, NumPy and PyTorch would draw the same bits
    _seed_own(_of_batches, own)
    return indices


def _seed_own(own: Iterable[tuple[str, int, Any]], place: int) -> None:
    for name, base, generator in own:
        seed = mixed(name, base, place)
        if isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
        elif hasattr(generator, "manual_seed"):
            generator.manual_seed(seed)
        else:
            generator.seed(seed)


def _begin_worker(
    own: Own, aliases: Mapping[str, tuple[str, int]], own_start: Callable[[int], None] | None, number: int
) -> None:
    """Take over the generators, and those that the script has created again under `aliases` as it was imported."""
    if not _of_batches:  # a forked worker has them already
        script = vars(sys.modules["__main__"])
        _of_batches[:] = own + [
            (*key, script[alias]) for alias, key in aliases.items() if is_generator(script.get(alias))
        ]
    if own_start:
        own_start(number)


def _base_of(generator: Any) -> int:
    return mixed(generator.initial_seed() if hasattr(generator, "initial_seed") else float(generator.random()))


def _cupy_base() -> int:
    return mixed(*(int(generator._rk_seed) for generator in _cupy_generators()))


def _cupy_generators() -> list[Any]:
    """Return those of CuPy's global generators that exist. `cupy.random.seed` would create one at each call."""
    return [*getattr(sys.modules.get("cupy.random._generator"), "_random_states", {}).values()]
