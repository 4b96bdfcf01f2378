"""Make random numbers a function of the position in the loop, so that no generator's state needs saving.

Data workers import this module, so it must not import MPI.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np
import xxhash

from hpcdist.util.user_code import set_seeds

_latest: list[Seeds] = []  # a forked data worker finds the program's own generators here


def mixed(*key: object) -> int:
    """Return a 32-bit seed that depends on each element of `key`."""
    return xxhash.xxh32_intdigest(repr(key).encode())


def is_generator(value: object) -> bool:
    """Return whether `value` is a random number generator of Python, NumPy or PyTorch."""
    is_torch = "torch" in sys.modules and isinstance(value, sys.modules["torch"].Generator)
    return is_torch or isinstance(value, random.Random | np.random.Generator | np.random.RandomState)


class Seeds:
    """Seeds the global generators and the program's own.

    Each base seed comes from its generator, so ranks that the program has seeded alike stay alike, and others differ.

    Args:
        generators: The program's own generators by name.
        stored: The `bases` of the run that is resumed.

    Attributes:
        bases: The base seed of each generator by name.
    """

    def __init__(self, generators: Mapping[str, Any], stored: Mapping[str, int]) -> None:
        torch = sys.modules.get("torch")
        of_gpu = torch.cuda.initial_seed() if torch and torch.cuda.is_initialized() else 0
        self.bases = {
            "random": _base_of(random),
            "numpy": _base_of(np.random),
            "torch": mixed(torch.initial_seed(), of_gpu) if torch else 0,
            "cupy": mixed(*(int(generator._rk_seed) for generator in _cupy_generators())),
            **stored,
        }
        self._torch_base = self.bases["torch"]
        self._torch_seed = 0
        self._generators: dict[str, Any] = {}
        for name, generator in generators.items():
            self.add(f"part {name}", generator)
        _latest[:] = [self]

    def add(self, name: str, generator: Any) -> None:
        """Seed `generator` too from now on."""
        self._generators[name] = generator
        self.bases.setdefault(name, _base_of(generator))

    def begin_epoch(self, epoch: int) -> None:
        """Seed all generators for the code above the inner loop."""
        self._torch_base = self.bases["torch"]
        self.apply("epoch", epoch)

    def follow_program(self) -> None:
        """Derive the rest of the epoch from the program's seed, if it has called `torch.manual_seed` in this epoch."""
        torch = sys.modules.get("torch")
        if torch and torch.initial_seed() != self._torch_seed:
            self._torch_base = mixed(torch.initial_seed())

    def apply(self, *key: object) -> None:
        """Seed all generators as a function of `key`."""
        place = mixed(*key)
        self._torch_seed = self._torch_base ^ place
        set_seeds(self.bases["random"] ^ place, self.bases["numpy"] ^ place, self._torch_seed)
        self.apply_to_own(place)
        for generator in _cupy_generators():
            generator.seed(self.bases["cupy"] ^ place)

    def apply_to_own(self, place: int) -> None:
        """Seed the program's own generators."""
        for name, generator in self._generators.items():
            seed = mixed(name, self.bases[name], place)
            if isinstance(generator, np.random.Generator):
                generator.bit_generator.state = type(generator.bit_generator)(seed).state
            elif hasattr(generator, "manual_seed"):
                generator.manual_seed(seed)
            else:
                generator.seed(seed)

    def for_batch(self, *key: object) -> int:
        """Return the seed for reading a batch. As in PyTorch's workers, all generators follow PyTorch's seed."""
        return mixed(self.bases.get("loader", self._torch_base), *key)


def seeded(seed: int, indices: Any) -> Any:
    """Seed this process for reading a batch, and return the batch's `indices`."""
    set_seeds(seed, seed ^ 1, seed ^ 2)  # with one seed, NumPy and PyTorch would draw the same bits
    for seeds in _latest:
        seeds.apply_to_own(seed)
    return indices


def _base_of(generator: Any) -> int:
    return mixed(generator.initial_seed() if hasattr(generator, "initial_seed") else float(generator.random()))


def _cupy_generators() -> list[Any]:
    """Return those of CuPy's global generators that exist. `cupy.random.seed` would create one at each call."""
    return [*getattr(sys.modules.get("cupy.random._generator"), "_random_states", {}).values()]
