"""What a sweep is asked to do: the command line, read."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from hpcdist.algorithms import SPARING, layered
from hpcdist.collectives.signature import Signature, schedule_of
from hpcdist.device.host import CPU
from hpcdist.device.paths import AUTO
from hpcdist.kernels.reduce import DTYPES
from hpcdist.schedule.ir import Schedule
from hpcdist.sweep.collectives import ALLREDUCE, COLLECTIVES, Collective
from hpcdist.sweep.contents import Point
from hpcdist.sweep.measure import Effort, refused
from hpcdist.sweep.record import figure_paths, of_library


@dataclass(frozen=True)
class Options:
    """One field per option; the help of `hpcdist sweep` says what each means."""

    algorithms: tuple[str, ...]
    library: bool
    min_bytes: int
    max_bytes: int
    step_factor: int
    dtype: tuple[str, ...]
    op: tuple[str, ...]
    segment_bytes: tuple[int, ...]
    timing: str
    time_limit: float
    samples: int
    iterations: int
    warmup: int
    check: bool
    seed: int
    format: str
    json: Path | None
    csv: Path | None
    figure: Path | None
    tune: Path | None
    explain: bool
    library_algorithms: bool = False
    device: str = CPU
    path: tuple[str, ...] = (AUTO,)
    collective: str = ALLREDUCE
    repeat: int = 1
    ratios: Path | None = None
    sizes: tuple[int, ...] = ()  # in place of the range from min_bytes to max_bytes
    racks: int = 1  # above 1, the algorithms treat this many blocks of consecutive ranks as nodes
    parts: int = 1  # of equal length in a buffer

    @property
    def what(self) -> Collective:
        """What there is to know of the collective."""
        return COLLECTIVES[self.collective]

    @property
    def everything(self) -> bool:
        """Whether all algorithms are to be measured."""
        return set(self.algorithms) == set(self.what.algorithms)

    def sensible(self, topology: Sequence[int], slow: Sequence[int] = ()) -> Options:
        """The same for these ranks: of all algorithms those that make sense here, and one that spares slow ranks."""
        found = replace(self, parts=len(topology)) if self.what.parted else self
        if not self.everything:
            return found
        names = [name for name in self.algorithms if self._fits(name, topology)]
        spares = [f"{SPARING}:{'+'.join(map(str, slow))}"] if slow else []
        return replace(found, algorithms=(*names, *spares))

    def _fits(self, name: str, topology: Sequence[int]) -> bool:
        """Whether there is such an algorithm here; hierarchical may be but one of the others."""
        if name == "hierarchical":
            return layered(topology)
        try:
            self.schedule(name, topology)
        except ValueError:
            return False
        return True

    def schedule(self, name: str, topology: Sequence[int]) -> Schedule:
        """That of an algorithm. Raises: ValueError if there is none for so many ranks."""
        return schedule_of(Signature(self.collective, 0, "", "", name), len(topology), topology)

    @property
    def names(self) -> tuple[str, ...]:
        """All that is measured: our algorithms, then the library."""
        ours = tuple(name for name in self.algorithms if not of_library(name))
        return (*ours, self.what.library) if self.library else ours

    @property
    def segments(self) -> tuple[int | None, ...]:
        """Bytes of a segment to measure with; None is the executor's choice."""
        return self.segment_bytes or (None,)

    @property
    def effort(self) -> Effort:
        """How much to measure per case."""
        return Effort(self.timing, self.samples, self.iterations, self.time_limit, self.warmup)

    def points(self) -> list[Point]:
        """All types, operations and sizes, the sizes of each in ascending order."""
        dtypes = [np.dtype(DTYPES[name]) for name in self.dtype]
        ops = self.op if self.what.reduces else ("none",)
        return [
            Point(count, dtype, op, self.collective) for dtype in dtypes for op in ops for count in self._counts(dtype)
        ]

    def _counts(self, dtype: np.dtype) -> Iterable[int]:
        """Sizes in whole elements, one at the least in each part."""
        nbytes, sizes = self.min_bytes, sorted(self.sizes)
        while not self.sizes and nbytes <= self.max_bytes:
            sizes.append(nbytes)
            nbytes *= self.step_factor
        return dict.fromkeys(self.parts * max(1, size // (self.parts * dtype.itemsize)) for size in sizes)

    @property
    def nothing_to_measure(self) -> bool:
        """Whether no algorithm that was asked for can be measured at any point."""
        points = self.points()
        names = (*self.names, self.what.library) if self.library_algorithms else self.names
        return all(refused(name, point) for name in names for point in points)

    @property
    def files(self) -> list[Path]:
        """All files to write."""
        figures = [path for given in (self.figure, self.ratios) if given for path in figure_paths(given)]
        return [*filter(None, (self.json, self.csv, self.tune)), *figures]

    @property
    def named_twice(self) -> Path | None:
        """A file that is to be written twice, the second time over the first, or None."""
        resolved = [path.resolve() for path in self.files]
        return next((path for path in resolved if resolved.count(path) > 1), None)

    def problem_with_files(self) -> str | None:
        """Why a file that was asked for cannot be written, or None; missing folders are made."""
        for path in self.files:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                return f"{path} cannot be written: {error}"
            if not os.access(path.parent, os.W_OK):
                return f"{path} cannot be written: {path.parent} is not writable"
        return None

    def as_json(self) -> dict[str, Any]:
        """The options as JSON holds them."""
        return {name: str(value) if isinstance(value, Path) else value for name, value in asdict(self).items()}
