"""Find the program's variables that its loop changes, and that a resume would therefore reset.

This only reads the program's frames. It keeps checksums instead of objects, and never waits for a GPU.
"""

from __future__ import annotations

import dis
import inspect
import math
import random
import sys
import sysconfig
import time
import weakref
from argparse import Namespace
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from functools import cache
from itertools import chain, islice
from pathlib import Path
from types import CodeType, FrameType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpcdist.checkpoint.nested import Unsupported, is_tensor, values_of
from hpcdist.sgd.sampler import DistributedSampler

PLAIN = (bool, int, float, complex, str, bytes, type(None), np.generic, datetime)
CLOCKS = (time.time, time.perf_counter, time.monotonic, time.process_time)
DEPTH = 4  # of containers and objects within a variable
ITEMS = 64  # of a container within a variable
SAVED_ITEMS = 10_000  # of one within a part
SAMPLE = 4096  # elements of an array
FOLDER = str(Path(__file__).parent)
LIBRARIES = tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))

Summary = dict[tuple, object]  # for each value within a variable: its path, which begins with its name, and its mark


class Loop(NamedTuple):
    """The code that runs a loop, and its variables when the loop began."""

    code: CodeType
    before: Summary
    is_inner: bool


class Variables:
    """Compares the variables of the frames that run a loop with their state when it began.

    The methods take the objects that the run saves or seeds. A variable with the name of an entry of `values` is taken
    for a copy of it.

    Attributes:
        earlier: The names that earlier launches have found.
        constants: A checksum of the arrays in each variable when the outer loop began; until then, the stored ones.
    """

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values
        self._loops: list[Loop] = []
        self._clocks = [clock() for clock in CLOCKS]
        self._noted: set[str] = set()
        self._changed: dict[str, None] = {}
        self.earlier: list[str] = []
        self.constants: dict[str, str] = {}

    def watch(self, saved: Iterable[object], is_inner: bool) -> list[str]:
        """Note the variables of the frame whose loop is beginning. Return those that differ from `constants`."""
        frame = next((each for each in _callers() if not each.f_code.co_flags & inspect.CO_GENERATOR), None)
        summary = self._summary(frame, _reachable(saved)) if frame else {}
        self._loops += [Loop(frame.f_code, summary, is_inner)] if frame else []
        self._noted.update(path[0] for path in summary)
        if is_inner:
            return []
        stored, self.constants = self.constants, {}
        for name, mark in ((path[0], mark) for path, mark in summary.items() if isinstance(mark, tuple)):
            self.constants[name] = xxhash.xxh3_64_hexdigest(f"{self.constants.get(name)} {mark}".encode())
        differing = [name for name, mark in self.constants.items() if stored.get(name, mark) != mark]
        return [name for name in differing if name.rpartition(".")[2] not in self._values]

    def end_inner_loop(self) -> None:
        """Stop watching that, because each epoch may set its variables anew."""
        self._loops = [loop for loop in self._loops if not loop.is_inner]

    def compare(self, saved: Iterable[object]) -> None:
        """Look for changes in those of the noted frames that are still running."""
        reachable = _reachable(saved)
        frames = {frame.f_code: frame for frame in reversed([*_callers()])}
        for code, before, _ in (loop for loop in self._loops if loop.code in frames):
            now = self._summary(frames[code], reachable, {path[0].partition(".")[0] for path in before})
            for path, mark in before.items():
                if now.get(path, mark) != mark and not self._is_time(mark, now[path]):
                    self._changed[path[0]] = None

    def unsaved(self) -> list[str]:
        """Return the names that have changed, such as "best" or "self.steps". Earlier ones count while they exist."""
        names = [*self._changed, *(name for name in self.earlier if name in self._noted)]
        return [name for name in names if name.rpartition(".")[2] not in self._values]

    def _is_time(self, before: object, now: object) -> bool:
        """Return whether a variable holds a reading of a clock since the run began, in seconds or nanoseconds."""
        if not isinstance(now, int | float):
            return isinstance(now, datetime)
        had_reading = isinstance(before, int | float) and 0 < before < now
        for began, clock in zip(self._clocks, CLOCKS, strict=True):
            is_reading = any(math.floor(began) <= unit * now <= clock() for unit in (1, 1e-9))
            if is_reading and (clock is time.time or (had_reading and (isinstance(now, float) or now > 1e9))):
                return True  # the other clocks begin near 0, where sums and counters are too
        return False

    def _summary(self, frame: FrameType, saved: set[int], names: Collection[str] | None = None) -> Summary:
        targets = _loop_targets(frame.f_code)
        summary: Summary = {}
        for name, value in {**frame.f_globals, **_locals_of(frame)}.items():
            if name not in targets and name.strip("_") and not name.startswith("__") and name in (names or [name]):
                with suppress(Exception):  # a proxy may fail in any way when it is looked at
                    summary.update(self._marks((name,), value, saved, DEPTH))
        return summary

    def _marks(self, path: tuple, value: Any, saved: set[int], depth: int) -> Iterator[tuple[tuple, object]]:
        """Yield the path and the mark of everything in `value` that is not `saved`."""
        if isinstance(value, PLAIN):
            may_be_time = type(value) in (int, datetime) or (type(value) is float and not math.isnan(value))
            yield path, value if may_be_time else repr(value)
        elif not depth or _is_data(value) or _is_among(value, saved):
            return
        elif _is_array(value):
            if _memory(value) not in saved:
                yield from _marks_of_array(path, value)
        elif (state := _generator_state(value)) is not None:
            yield path, xxhash.xxh3_64_hexdigest(state)
        elif (items := _items(value)) is not None:
            yield path, f"{len(value)} items" if isinstance(value, Collection) else ""
            for key, item in islice(items, ITEMS):
                yield from self._marks((*path, key if isinstance(key, PLAIN) else hash(key)), item, saved, depth - 1)
        elif _has_visible_state(value):
            yield path, ""
            for key, item in [*vars(value).items()]:
                is_named = len(path) == 1 and not hasattr(type(value), "state_dict")
                yield from self._marks((f"{path[0]}.{key}",) if is_named else (*path, key), item, saved, depth - 1)


def _marks_of_array(path: tuple, array: Any) -> Iterator[tuple[tuple, object]]:
    if is_tensor(array) and not array.is_inference():
        yield (*path, "writes"), str(array._version)
    is_parameter = is_tensor(array) and array.requires_grad and array.is_leaf
    if (sample := _sample(array)) is not None:
        yield path, (*array.shape, xxhash.xxh3_64_hexdigest(sample.tobytes()))  # no other mark is a tuple
    elif type(array).__weakrefoffset__ and not is_parameter:  # PyTorch cannot swap one that has a weak reference
        yield path, _Identity(array)


class _Identity:
    """Equal for the same array, without comparing or keeping it."""

    def __init__(self, array: Any) -> None:
        self._array = weakref.ref(array)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._array is other._array

    __hash__ = None  # type: ignore[assignment]


# --- frames ---


def _callers() -> Iterator[FrameType]:
    """Yield the frames of this thread, from the innermost that is not in this package."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if not frame.f_code.co_filename.startswith(FOLDER):
            yield frame


def _locals_of(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables. Before Python 3.13, it caches them in a dict, which would keep them alive."""
    cached = frame.f_locals
    variables = dict(cached)
    is_only_a_cache = frame.f_code.co_flags & inspect.CO_OPTIMIZED and sys.version_info < (3, 13)
    if is_only_a_cache and sys.getrefcount(cached) == 3:  # the program has not kept `locals()`
        cached.clear()
    return variables


@cache
def _loop_targets(code: CodeType) -> set[str]:
    """Return the variables that the `for` statements of `code` assign."""
    targets: set[str] = set()
    pending = 0  # values that the latest FOR_ITER has left to be stored
    for each in dis.get_instructions(code):
        if each.opname == "FOR_ITER":
            pending = 1
        elif pending and each.opname.startswith("UNPACK"):
            count = each.arg or 0
            pending += count - 1 if each.opname == "UNPACK_SEQUENCE" else count % 256 + count // 256
        elif pending and each.opname.startswith("STORE"):
            names = [each.argval] if isinstance(each.argval, str) else each.argval or [""]
            stored = names[: min(pending, each.opname.count("STORE"))]  # one instruction may also load a variable
            targets.update(stored)
            pending -= len(stored)
    return targets


# --- objects ---


def _items(value: Any) -> Iterable[tuple[Any, Any]] | None:
    """Return the items of a container, or the tensors of a PyTorch module."""
    if isinstance(value, dict):
        return [*islice(value.items(), ITEMS)]
    if isinstance(value, list | tuple | deque):
        return enumerate([*islice(value, ITEMS)])
    if isinstance(value, set):
        return ()
    is_module = "torch" in sys.modules and isinstance(value, sys.modules["torch"].nn.Module)
    return chain(value.named_parameters(), value.named_buffers()) if is_module else None


def _has_attributes(value: Any) -> bool:
    return bool(type(value).__dictoffset__) and not (isinstance(value, type | ModuleType) or inspect.isroutine(value))


def _is_among(value: Any, ids: set[int]) -> bool:
    return id(value) in ids or (_has_attributes(value) and id(vars(value)) in ids)


def _has_visible_state(value: Any) -> bool:
    """Return whether `value` is the program's own object, or offers to be saved, unlike a logger or a progress bar."""
    if not _has_attributes(value):
        return False
    kind = type(value)
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    is_own = kind.__module__ == "__main__" or (file and not (file.startswith(LIBRARIES) or "-packages/" in file))
    is_hpcdists = kind.__module__.startswith("hpcdist.")
    return bool(is_own and not is_hpcdists) or hasattr(kind, "state_dict") or kind in (Namespace, SimpleNamespace)


def _is_data(value: Any) -> bool:
    """Return whether `value` is a loader, a sampler or a data set. The check of the first batch covers those."""
    data = sys.modules.get("torch.utils.data")
    of_torch = (data.DataLoader, data.Sampler, data.Dataset) if data else ()
    return isinstance(value, (DistributedSampler, np.memmap, *of_torch))


def _is_array(value: Any) -> bool:
    return is_tensor(value) or hasattr(type(value), "__dlpack__")


def _memory(array: Any) -> int:
    """Return a number that an array shares with its views."""
    if not is_tensor(array):
        base = getattr(array, "base", None)
        return id(array) if base is None else _memory(base)
    try:
        return array.untyped_storage().data_ptr()
    except (RuntimeError, ValueError, NotImplementedError):  # it has no memory of its own
        return id(array)


def _sample(array: Any) -> np.ndarray | None:
    """Return some elements of an array in host memory, or None for any other."""
    if isinstance(array, np.ndarray):
        return None if array.dtype.hasobject else array.flat[:: array.size // SAMPLE + 1]
    torch = sys.modules.get("torch")
    if not (
        torch and type(array) in (torch.Tensor, torch.nn.Parameter) and array.is_cpu and array.layout == torch.strided
    ):
        return None
    try:
        return values_of(array.detach().flatten()[:: array.numel() // SAMPLE + 1]) if array.is_contiguous() else None
    except Unsupported:
        return None


def _generator_state(value: Any) -> bytes | None:
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state).encode()
    if isinstance(value, np.random.RandomState):
        return repr(value.get_state()[2:]).encode() + value.get_state()[1].tobytes()  # type: ignore[index]
    if type(value) is random.Random:
        return repr(value.getstate()).encode()
    is_torch = "torch" in sys.modules and isinstance(value, sys.modules["torch"].Generator)
    return value.get_state().numpy().tobytes() if is_torch else None


def _reachable(parts: Iterable[object]) -> set[int]:
    """Return the IDs of the objects that `parts` refer to, and the `_memory` of the arrays and gradients among them."""
    found: set[int] = set()
    pending: list[Any] = [*parts]
    while pending:
        value = pending.pop()
        if type(value) in weakref.ProxyTypes or isinstance(value, PLAIN) or id(value) in found:
            continue
        found.add(id(value))
        if _is_array(value):
            found.add(_memory(value))
            pending += [value.grad] if is_tensor(value) and value.is_leaf else []
        elif isinstance(value, dict | list | tuple | deque):
            pending += islice(value.values() if isinstance(value, dict) else value, SAVED_ITEMS)
        elif _has_attributes(value) and not _is_data(value) and type(value).__module__ != "logging":
            pending.append(vars(value))
    return found
