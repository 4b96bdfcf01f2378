"""Find the program's variables that its loop changes, and that a resume would therefore reset.

This only reads the program's frames. It keeps checksums instead of objects, and reads a bounded part of each variable.
"""

from __future__ import annotations

import dis
import inspect
import itertools
import math
import random
import sys
import weakref
from argparse import Namespace
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from functools import cache, partial
from itertools import chain, combinations, islice
from numbers import Number
from operator import attrgetter, length_hint
from pathlib import Path
from types import CodeType, FrameType, FunctionType, GeneratorType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpcdist.checkpoint.nested import is_tensor, walk
from hpcdist.sgd.loop.batches import fingerprint
from hpcdist.sgd.loop.clocks import Clocks
from hpcdist.sgd.loop.counters import OwnCount, counts_of
from hpcdist.sgd.loop.flow import Flow, Place, computed_from, drawn_with_next, is_own_file, loop_at, places_of
from hpcdist.sgd.loop.kept import VariableKey, copied, place_of, state_of
from hpcdist.sgd.loop.notes import Problems, diagnostic
from hpcdist.sgd.loop.samples import sample_of, sample_of_tensor, sample_of_text, sample_of_unpickled
from hpcdist.sgd.loop.seeds import is_generator
from hpcdist.sgd.optimizer import OWNERS
from hpcdist.sgd.parameters import originals_of
from hpcdist.sgd.sampler import DistributedSampler

PLAIN = (bool, int, float, complex, str, bytes, type(None), np.generic, datetime)
DEPTH = 4  # of containers and objects within a variable
ITEMS = 64  # of a container within a variable
UNPICKLED = " (unpickled)"  # such arrays have their own digest, because that of 0.11.0 leaves them out
SAVED_ITEMS = 10_000  # of one within a part
VALUES = 512  # within a variable
SAVED_VALUES = 100_000  # within all parts
INNER_LOOPS = 16  # of which a launch watches all variables
FOLDER = str(Path(__file__).parent)

Summary = dict[tuple, object]  # for each value within a variable: its path, which begins with its name, and its mark


class Loop(NamedTuple):
    """The code that runs a loop, and its variables when the loop began."""

    code: CodeType
    before: Summary
    is_inner: bool
    line: int


class Changes(NamedTuple):
    """What a rank's loop has done to its variables.

    Attributes:
        names: Those that have changed, and are not saved.
        blocking: The place of the loop, for each one whose loss would change a result.
        unbound: Those of them that do not exist above their loop.
    """

    names: list[str]
    blocking: dict[VariableKey, str]
    unbound: list[str]


class _Sample(NamedTuple):
    """The mark of an array whose values were read. Unlike the other marks, it is the same in each launch."""

    shape: tuple[int, ...]
    digest: str
    version: int = 0
    suffix: str = ""  # of its variable's key in `array_samples`
    is_float: bool = False


class Variables:
    """Compares the variables of the frames that run a loop with their state when it began.

    The methods take the objects that the run saves or seeds. A variable with the name of an entry of `values` is taken
    for a copy of it.

    Attributes:
        named: The variables that this launch or an earlier one has warned of.
        kept: Those whose values go into the checkpoints.
    """

    def __init__(self, values: Mapping[str, Any], harmless: Collection[str]) -> None:
        self._values = values
        self._harmless = harmless
        self._loops: list[Loop] = []
        self._inner_loops = 0
        self._moving: set[str] = set()  # variables that an inner loop has changed, and that matter
        self._above: set[str] | None = None  # the names in the code above the inner loop, once that has run
        self._watched: set[str] = set()  # those of them that each epoch compares
        self._at_epoch: dict[VariableKey, dict[str, Any]] = {}  # of the kept ones among them
        self._first_paths: dict[bool, set[tuple]] = {}  # of the outer and the inner loop
        self._saved: set[int] = set()  # what the parts could reach at the latest look
        self._verdicts: dict[tuple, bool] = {}
        self._companions: set[str] = set()  # see `Flow`
        self._bound: dict[CodeType, set[str]] = {}  # the variables that a function had when its loop began
        self._reads: dict[CodeType, set[str]] = {}  # the others that it may read before it assigns them
        self._clocks = Clocks()
        self._visits: Counter[str] = Counter()  # by variable, in one summary
        self._drawn: Collection[object] = ()  # other iterators may be the loop's own source of batches
        self._in_state: set[str] = set()  # variables whose arrays only a save has shown to belong to a part
        self.named: list[str] = []
        self.kept: set[VariableKey] = set()

    @diagnostic("the variables", lambda: None)
    def watch(self, saved: Iterable[object], is_inner: bool) -> None:
        """Note the variables of the frame whose loop is beginning."""
        self._inner_loops += is_inner
        frame = loop_frame()
        if frame.f_code not in self._bound:
            self._bound[frame.f_code] = {*variables_of(frame)}
        is_late = self._inner_loops > INNER_LOOPS
        if not is_late:
            self._saved = _reachable(saved)
        summary = self._summary(frame, self._saved, self._moving if is_late else None)
        first = self._first_paths.setdefault(is_inner, set(summary))  # later epochs also have leftover temporaries
        before = {path: summary[path] for path in summary if path in first}
        if is_inner and self._above is None:
            outer = self._loops[0]
            lines = {each.f_code: each.f_lineno for each in _callers()}
            self._above = _names_between(outer.code, outer.line + 1, lines.get(outer.code, 0))
            self._above |= set() if frame.f_code is outer.code else _names_between(frame.f_code, 0, frame.f_lineno)
        self._loops.append(Loop(frame.f_code, before, is_inner, frame.f_lineno))

    @diagnostic("the variables", lambda: None)
    def end_inner_loop(self) -> None:
        """Note which variables the later inner loops must still watch."""
        if self._inner_loops in (1, INNER_LOOPS) and self._loops and self._loops[-1].is_inner:
            loop = self._loops[-1]
            changed = self._changed(loop, [])
            self._moving |= {_root(name) for name, places in changed.items() if self._blocks(loop, name, places)}

    @diagnostic("the variables", lambda: None)
    def begin_epoch(self) -> None:
        """Stop watching the inner loop, and copy the kept variables that the code above it may change."""
        self._loops = [loop for loop in self._loops if not loop.is_inner]
        if self._above and self._inner_loops <= INNER_LOOPS:  # later on, only a rare assignment can still be new
            is_last = self._inner_loops == INNER_LOOPS
            self._watched = (
                self._above & {*map(_root, self._assigned_numbers(self._loops[0]))} if is_last else self._above
            )
        if self._watched and self._loops:
            for name, places in self._changed(self._loops[0], [], self._watched).items():
                if self._blocks(self._loops[0], name, places):
                    self.kept.add(VariableKey(self._loops[0].code.co_name, name, False))
        if self._above and self._loops:
            self.kept.update(self._first_assigned(self._loops[0]))
        used = [key for key in self.kept if not key.is_inner and self._is_used_above(key.name)]
        self._at_epoch = {key: copied(self._state(key)) for key in used}

    def _is_used_above(self, name: str) -> bool:
        return self._above is None or _root(name) in self._above

    @diagnostic("the variables", lambda: Changes([], {}, []))
    def changes(
        self, saved: Iterable[object], state: Mapping[str, Any], position: set[int], in_epoch: bool, is_final: bool
    ) -> Changes:
        """Return the changes in the frames that are still running.

        `state` is what the parts save, and `position` has the numbers that a copy of the run's position could have.
        """
        self._saved = _reachable([*saved, state])
        entries = [part for part in state.values() if isinstance(part, dict)]
        changes = Changes([], {}, [])
        counters = {name for loop in self._loops for name in _accumulators(loop.code)}
        for loop in self._loops:
            changed = self._changed(loop, entries)
            variables = _running(loop.code) if changed else {}
            for name, places in changed.items():
                is_shared = loop.code is self._loops[0].code or _root(name) not in _own_names(loop.code)
                is_outers = is_shared and name in changes.names and not self._is_used_above(name)
                blocks = (not loop.is_inner or (in_epoch and not is_outers)) and self._blocks(loop, name, places)
                if is_final and not loop.is_inner:  # a launch that skips the loop might overwrite a file with it
                    blocks |= self._blocks(loop, name, places, skips_loop=True)
                if blocks:
                    changes.blocking[VariableKey(loop.code.co_name, name, loop.is_inner)] = place_of(
                        loop.code, loop.line
                    )
                value = _found(variables, name)
                is_position = type(value) is int and value in position and name.rpartition(".")[2] not in counters
                if blocks or not is_position:
                    changes.names.append(name)
            is_own = not loop.is_inner or (in_epoch and loop.code is not self._loops[0].code)
            for key in self._first_assigned(loop) if is_own else ():
                changes.blocking[key] = place_of(loop.code, loop.line)
                changes.names.append(key.name)
                changes.unbound.append(key.name)
        if changes.blocking:  # the same line should keep a patience counter that is 0 at the moment
            loop = self._loops[0]
            companions = (path[0] for path in loop.before if path[0].rpartition(".")[2] in self._companions)
            for name in chain(self._assigned_numbers(loop), (name for name in companions if name in changes.names)):
                if self._blocks(loop, name, {(*name.split("."),)}):
                    changes.blocking.setdefault(
                        VariableKey(loop.code.co_name, name, False), place_of(loop.code, loop.line)
                    )
        return changes

    def _first_assigned(self, loop: Loop) -> list[VariableKey]:
        """Return the variables that the loop has created, and that a resume may read before it assigns them again."""
        if loop.code not in self._reads:
            reads = self._reads[loop.code] = set()
            places: set[Place] = {(str(name),) for name in _stored_names(loop.code, loop.line) - self._bound[loop.code]}
            Flow(_frames(), lambda _: False, loop.code, loop.line, places, False, reads=reads).matters()
        variables = _running(loop.code) if self._reads[loop.code] else {}
        names = (name for name in sorted(self._reads[loop.code] & variables.keys()) if not self.is_harmless(name))
        return [VariableKey(loop.code.co_name, name, loop.is_inner) for name in names if state_of(variables[name])]

    def _assigned_numbers(self, loop: Loop) -> Iterator[str]:
        """Yield the numbers that the loop may assign: its variables, and attributes that their objects' methods set."""
        variables = _running(loop.code)
        assigned = _stored_names(loop.code, loop.line)
        for (name, *keys), mark in loop.before.items():
            root, _, attribute = name.partition(".")
            if keys or not isinstance(mark, int | float) or self.is_harmless(name) or name in self._values:
                continue
            methods = vars(type(variables.get(root))).items() if attribute else ()
            codes = (each.__code__ for key, each in methods if key != "__init__" and inspect.isfunction(each))
            if name in assigned or any(attribute in _stored_names(code, 0) for code in codes):
                yield name

    @diagnostic("the variables", list)
    def needed_after_loop(self, keys: Iterable[VariableKey]) -> list[VariableKey]:
        """Return those of the outer loop's variables that matter even if the loop is skipped."""
        outer = (key for key in keys if not key.is_inner)
        return [key for key in outer if self._blocks(self._loops[0], key.name, {(*key.name.split("."),)}, True)]

    @diagnostic("the variables", dict)
    def kept_values(self, in_epoch: bool) -> dict[str, dict[str, Any]]:
        """Return the `state_of` each kept variable. None stands for the value that the script gives it."""
        values: dict[str, Any] = {}
        has_inner_loop = in_epoch and self._loops and self._loops[-1].is_inner
        for key in sorted(self.kept):
            if has_inner_loop and not key.is_inner and self._is_used_above(key.name):
                values[str(key)] = self._at_epoch.get(key)
            elif has_inner_loop or not key.is_inner:
                values[str(key)] = self._state(key)
        return values

    def _from_parts(self) -> Iterator[tuple[VariableKey, Loop]]:
        """Yield the variables that the code above the inner loop computes from the parts, and that matter."""

        def is_state(value: Any) -> bool:
            return _is_saved(value, self._saved) and not (is_generator(value) or _is_data(value))

        outer = self._loops[0]
        for frame in _callers() if self._loops[-1].is_inner else ():
            code = frame.f_code
            variables = variables_of(frame)
            loop = Loop(code, {}, True, frame.f_lineno)
            lines = range(outer.line + 1 if code is outer.code else 0, loop.line)
            for root, *keys in sorted(computed_from(is_state, code, lines, variables)):
                owner = variables.get(root)
                is_attribute = keys and _has_visible_state(owner) and not hasattr(type(owner), "state_dict")
                name = f"{root}.{keys[0]}" if is_attribute else root
                if not self.is_harmless(name) and self._blocks(loop, name, {(*name.split("."),)}):
                    yield VariableKey(code.co_name, name, True), loop
            if code is outer.code:
                return

    @diagnostic("the variables", dict)
    def computed_values(self) -> dict[str, dict[str, Any]]:
        """Return the `state_of` each variable that a resume in mid-epoch would compute from later parts."""
        values = {}
        for key, loop in self._from_parts():
            value = _found(_running(loop.code), key.name)
            state = {} if _is_data(value) or _has_only_saved(value, self._saved, DEPTH) else state_of(value)
            leaves: dict[str, Any] = {}
            walk(state, leaves.__setitem__)
            if state and not any(hasattr(leaf, "placements") for leaf in leaves.values()):  # a DTensor needs its mesh
                values[str(key)] = state
        return values

    @diagnostic("the variables", dict)
    def computed_otherwise(self, digests: Mapping[str, str]) -> dict[VariableKey, str]:
        """Return the place of the loop for each variable that no longer has the digest of its `computed_values`."""
        stored = ((key, loop) for key, loop in self._from_parts() if str(key) in digests)
        others = ((key, loop) for key, loop in stored if fingerprint(self._state(key)) != digests[str(key)])
        return {key: place_of(loop.code, loop.line) for key, loop in others}

    @diagnostic("the loop's own counts", list)
    def own_counts(self) -> list[OwnCount]:
        """Return the counts around `run.enumerate` in the loop that is beginning."""
        frame = loop_frame()
        loop = loop_at(frame.f_code, frame.f_lineno)
        return counts_of(loop, frame.f_code, variables_of(frame)) if loop else []

    @diagnostic("the loop's own counts", dict)
    def restarted(self, counts: Iterable[OwnCount], batches: int | None, start: int) -> Problems:
        """Return those `counts` whose restart changes a result. The epoch has `batches`, numbered from `start`."""
        frame = loop_frame()
        code, line = frame.f_code, frame.f_lineno
        is_saved = partial(_is_saved, ids=self._saved)
        problems = {}
        for count in counts:
            flow = Flow(_frames(), is_saved, code, line, {count.variable}, False, counting_loop=loop_at(code, line))
            name = count.name
            if count.skips():
                remedy = "choose the batches by their number from run.enumerate()"
            elif (limit := count.limit(batches)) is not None:
                remedy = (
                    f"end the body of `for i, batch in run.enumerate(...)` with `if i == {start + limit - 1}: break`"
                )
            elif count.variable and flow.matters():
                name = count.variable[0]
                first = count.arguments[0] if len(count.arguments) > (count.name == "range") else 0
                remedy = f"write `for {name}, batch in run.enumerate(..., start={first})`"
            else:
                continue
            cause = f"the loop's own {count.name}() in {place_of(code, line)}, would start again in mid-epoch"
            problems[f"the checkpoint is intact, but {cause}; remove it, and {remedy}"] = name
        return problems

    @diagnostic("the variables", bool)
    def has_value(self, key: VariableKey, stored: Mapping[str, Any] | None) -> bool:
        """Return whether a number or a NumPy array is as it was stored, because the script has restored it itself."""
        pair: tuple[Any, Any] = (stored or {}).get("value"), self._state(key).get("value")
        return all(isinstance(each, Number | np.ndarray) for each in pair) and np.array_equal(*pair)

    def _state(self, key: VariableKey) -> dict[str, Any]:
        frames = (frame for frame in _callers() if frame.f_code.co_name == key.function)
        with suppress(StopIteration, AttributeError):
            return state_of(attrgetter(key.name)(SimpleNamespace(**variables_of(next(frames)))))
        return {}

    @diagnostic("run.values", list)
    def deciding_values(self, names: Iterable[str], saved: Iterable[object], skips_loop: bool) -> list[str]:
        """Return those entries of `values` that matter from the beginning of the latest loop on."""
        loop = self._loops[-1]
        frames = _frames()
        holders = places_of(self._values, loop.code, frames[loop.code])
        is_saved = partial(_is_saved, ids=_reachable(each for each in saved if each is not self._values))

        def matters(name: str) -> bool:
            places = {(*holder, name) for holder in holders}
            has_arrays = _has_arrays(self._values[name], DEPTH)
            return Flow(frames, is_saved, loop.code, loop.line, places, has_arrays, skips_loop).matters()

        return [name for name in names if name in self._values and matters(name)]

    def array_shapes(self) -> dict[str, str]:
        """Return a digest of the shapes in each variable of `array_samples`, except those with floats.

        Floats may come from an all-reduce, which rounds differently on another number of ranks.
        """
        digests: dict[str, str] = {}
        marks = self._loops[0].before if self._loops else {}
        for path, mark in marks.items():
            if isinstance(mark, _Sample) or not path[1:]:
                shape = getattr(mark, "shape", mark)  # the mark of a list is its length
                digests[path[0]] = xxhash.xxh3_64_hexdigest(f"{digests.get(path[0])} {shape}".encode())
        names = {key.removesuffix(UNPICKLED) for key in self.array_samples()}
        names -= {path[0] for path, mark in marks.items() if getattr(mark, "is_float", False)}
        return {name: digest for name, digest in digests.items() if name in names}

    def array_samples(self) -> dict[str, str]:
        """Return a digest of the arrays in each variable when the outer loop began, except those that it changes."""
        digests: dict[str, str] = {}
        for path, mark in chain.from_iterable(loop.before.items() for loop in self._loops if not loop.is_inner):
            name = path[0]
            if name in self.named or name in self._in_state or name.rpartition(".")[2] in self._values:
                continue
            if isinstance(mark, _Sample):
                key = name + mark.suffix
                digests[key] = xxhash.xxh3_64_hexdigest(f"{digests.get(key)} {mark.shape} {mark.digest}".encode())
            elif type(mark) is int and path[1:] == (ITEMS // 4,):  # a list of indices
                indices = [self._loops[0].before.get((name, index)) for index in range(ITEMS)]
                digests[name] = xxhash.xxh3_64_hexdigest(repr([each for each in indices if type(each) is int]).encode())
        return digests

    @diagnostic("the variables", dict)
    def other_arrays(self, stored: Mapping[str, str]) -> dict[str, bool]:
        """Return the variables whose `array_samples` differ from the `stored` ones, and whether that matters."""
        keys = (key for key, digest in self.array_samples().items() if stored.get(key, digest) != digest)
        names = (key.removesuffix(UNPICKLED) for key in keys)
        unlisted = (name for name in names if not self.is_harmless(name))
        return {name: self._blocks(self._loops[0], name, {(*name.split("."),)}) for name in unlisted}

    def is_harmless(self, name: str) -> bool:
        """Return whether the program has listed a variable, or the object whose attribute it is."""
        return name in self._harmless or _root(name) in self._harmless

    def _blocks(self, loop: Loop, name: str, places: set[Place], skips_loop: bool = False) -> bool:
        question = loop.code, loop.line, frozenset(places), skips_loop
        if question not in self._verdicts:
            frames = _frames()
            variables = frames.get(loop.code, {})
            value = _found(variables, name)
            arrays = {other: each for other, each in variables.items() if _is_array(value) and _is_array(each)}
            views = {other: each for other, each in arrays.items() if _memory(each) == _memory(value)}
            places = places | {(other,) for other in views}  # a summary has only one name for an array and its views
            is_saved = partial(_is_saved, ids=self._saved)
            flow = Flow(frames, is_saved, loop.code, loop.line, places, _has_arrays(value, DEPTH), skips_loop)
            flow.tiles = _tiles(views)
            self._verdicts[question] = flow.matters()
            self._companions |= flow.companions if self._verdicts[question] else set()
        return self._verdicts[question] or (not skips_loop and name.rpartition(".")[2] in self._companions)

    def _changed(self, loop: Loop, entries: list[dict], among: Collection[str] | None = None) -> dict[str, set[Place]]:
        """Return the names that have changed, such as "best" or "self.steps", and the places within them."""
        names = {root for path in loop.before if (root := _root(path[0])) in (among or [root])}
        frame = next((frame for frame in _callers() if frame.f_code is loop.code), None) if names else None
        if frame is None:
            return {}

        def is_copy(name: str, mark: object) -> bool:
            return name in self._values or any(part.get(name, part) is mark for part in entries)

        def is_time(path: tuple) -> bool:
            owner = variables.get(_root(path[0]))
            file = _file_of(type(owner)) if _has_attributes(owner) else ""
            return self._clocks.is_reading(now[path], (*path[0].split("."), *path[1:]), (loop.code.co_filename, file))

        now = self._summary(frame, self._saved, names)
        variables = variables_of(frame)
        if entries:
            self._in_state.update(path[0] for path in loop.before.keys() - now.keys() if path[0] in variables)
        changed: dict[str, set[Place]] = {}
        for path, mark in loop.before.items():
            name = path[0]
            has_changed = now.get(path, mark) != mark and not is_time(path)
            if has_changed and not is_copy(name.rpartition(".")[2], now[path]) and not self.is_harmless(name):
                keys = _changed_keys(_found(variables, name), path, loop.before)
                changed.setdefault(name, set()).update((*name.split("."), *key) for key in keys)
        return changed

    def _summary(self, frame: FrameType, saved: set[int], names: Collection[str] | None = None) -> Summary:
        code, line = (self._loops[0].code, self._loops[0].line) if self._loops else (frame.f_code, frame.f_lineno)
        targets = _loop_targets(frame.f_code, line if frame.f_code is code else 0)
        summary: Summary = {}
        if names is not None and not names:
            return summary
        skipped = set(saved)
        self._visits.clear()
        self._drawn = drawn_with_next(frame.f_code.co_filename)
        for name, value in variables_of(frame).items():
            if name not in targets and name.strip("_") and not name.startswith("__") and name in (names or [name]):
                with suppress(Exception):  # a proxy may fail in any way when it is looked at
                    summary.update(self._marks((name,), value, skipped, DEPTH))
                    for key, item in _nonlocals(value):
                        summary.update(self._marks((name, key), item, skipped, DEPTH - 1))
        return summary

    def _marks(self, path: tuple, value: Any, skipped: set[int], depth: int) -> Iterator[tuple[tuple, object]]:
        """Yield the path and the mark of everything in `value` that is not `skipped`, which then has its arrays too."""
        self._visits[path[0]] += 1
        if isinstance(value, str | bytes):
            yield path, sample_of_text(value)
        elif isinstance(value, PLAIN) and not isinstance(value, np.void):  # that is a view of an array
            may_be_time = type(value) in (int, datetime) or (type(value) is float and not math.isnan(value))
            yield path, value if may_be_time or isinstance(value, bool) else repr(value)
        elif not depth or self._visits[path[0]] > VALUES or _is_data(value) or _is_among(value, skipped):
            return
        elif _is_array(value):
            if _memory(value) not in skipped:
                skipped.add(id(value))  # a second name for it is not reported
                yield path, _mark_of_array(value, is_variable=len(path) == 1)
        elif (state := _generator_state(value)) is not None:
            yield path, xxhash.xxh3_64_hexdigest(state)
        elif type(value).__module__ in ("builtins", "itertools") and isinstance(value, Iterator):
            if str(path[-1]).rpartition(".")[2] in self._drawn:
                yield path, _position_of(value)
        elif (items := _items(value)) is not None:
            yield path, f"{len(value)} items" if isinstance(value, Collection) else ""
            for key, item in islice(items, ITEMS):
                yield from self._marks((*path, key if isinstance(key, PLAIN) else hash(key)), item, skipped, depth - 1)
        elif _has_visible_state(value):
            yield path, ""
            for key, item in [*islice(_attributes(value), VALUES)]:
                is_named = len(path) == 1 and len(self._visits) < VALUES and not hasattr(type(value), "state_dict")
                yield from self._marks((f"{path[0]}.{key}",) if is_named else (*path, key), item, skipped, depth - 1)


def _mark_of_array(array: Any, is_variable: bool) -> object:
    is_float = any(kind in str(getattr(array, "dtype", "")) for kind in ("float", "complex"))
    if is_variable and is_tensor(array) and (sample := sample_of_tensor(array)) is not None:
        return _Sample(tuple(array.shape), xxhash.xxh3_64_hexdigest(sample), array._version, is_float=is_float)
    if is_tensor(array):  # PyTorch cannot swap a tensor that has a weak reference, so this refers to its storage
        return _Identity(array.untyped_storage()), 0 if array.is_inference() else array._version
    if (sample := sample_of_unpickled(array)) is not None:
        return _Sample(array.shape, xxhash.xxh3_64_hexdigest(sample), suffix=UNPICKLED, is_float=is_float)
    sample = sample_of(array)
    return (
        _Identity(array)
        if sample is None
        else _Sample(array.shape, xxhash.xxh3_64_hexdigest(sample), is_float=is_float)
    )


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


def loop_frame() -> FrameType:
    """Return the frame that draws from the run's iterator."""
    return next(each for each in _callers() if not each.f_code.co_flags & inspect.CO_GENERATOR)


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return the variables that a frame can see."""
    return {**frame.f_globals, **_locals_of(frame)}


def holders_of(objects: Collection[int]) -> dict[str, int]:
    """Return the loop's variables that refer to one of `objects`, which are given by their IDs, and that ID."""
    frame = loop_frame()
    used = _names_between(frame.f_code, frame.f_lineno, sys.maxsize)
    return {name: id(value) for name, value in variables_of(frame).items() if id(value) in objects and name in used}


def reassigned(code: CodeType, holders: Mapping[str, int]) -> list[str]:
    """Return those `holders` in the function `code` that now refer to another object."""
    variables = _running(code)
    return [name for name, held in holders.items() if name in variables and id(variables[name]) != held]


def _frames() -> dict[CodeType, dict[str, Any]]:
    return {frame.f_code: variables_of(frame) for frame in _callers()}


def _running(code: CodeType) -> dict[str, Any]:
    return next((variables_of(frame) for frame in _callers() if frame.f_code is code), {})


def _root(name: str) -> str:
    return name.partition(".")[0]


def _found(variables: Mapping[str, Any], name: str) -> Any:
    root, _, attribute = name.partition(".")
    return getattr(variables.get(root), attribute, None) if attribute else variables.get(root)


def _changed_keys(value: Any, path: tuple, before: Collection[tuple]) -> list[Place]:
    """Return the places within a variable's `value` that a change of the mark at `path` concerns; () is all of it."""
    if not isinstance(value, dict):
        return [()]
    keys = path[1:2]
    if not keys and len(value) <= ITEMS:  # its length has changed
        earlier = {each[1] for each in before if each[0] == path[0] and each[1:]}
        keys = tuple(value.keys() - earlier) if earlier <= value.keys() else ()
    return [(key,) for key in keys] if keys and all(isinstance(key, str) for key in keys) else [()]


def _tiles(arrays: Mapping[str, Any]) -> dict[Place, set[Place]]:
    """Return the names of NumPy arrays that the smaller ones among `arrays` cover exactly, with the names of those."""
    if not all(isinstance(each, np.ndarray) and each.flags.c_contiguous for each in arrays.values()):
        return {}
    largest = max((each.nbytes for each in arrays.values()), default=0)
    views = {name: each for name, each in arrays.items() if each.nbytes < largest}
    wholes = {name: each for name, each in arrays.items() if name not in views}
    is_disjoint = not any(np.may_share_memory(*pair) for pair in combinations(views.values(), 2))
    is_cover = is_disjoint and sum(each.nbytes for each in views.values()) == largest
    owners = (name for name, each in wholes.items() if each.flags.owndata)
    return {(name,): {(view,) for view in views} for name in owners} if is_cover else {}


def _own_names(code: CodeType) -> set[str]:
    return {*code.co_varnames, *code.co_cellvars}


def _names_between(code: CodeType, first: int, last: int) -> set[str]:
    """Return the names that these lines of `code` use."""
    lines = ((getattr(each.positions, "lineno", None) or 0, each) for each in dis.get_instructions(code))
    used = (each.argval for line, each in lines if first <= line <= last and each.opname != "LOAD_CONST")
    names = (each if isinstance(each, tuple) else [each] for each in used)
    return {name for name in chain.from_iterable(names) if isinstance(name, str)}


@cache
def _stored_names(code: CodeType, first: int) -> set[object]:
    """Return the variables and attributes that `code` assigns from the line `first` on."""
    stores = (each for each in dis.get_instructions(code) if each.opname.startswith("STORE") and each.positions)
    return {each.argval for each in stores if (getattr(each.positions, "lineno", None) or 0) >= first}


def _locals_of(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables. Before Python 3.13, it caches them in a dict, which would keep them alive."""
    variables = dict(frame.f_locals)
    is_only_a_cache = frame.f_code.co_flags & inspect.CO_OPTIMIZED and sys.version_info < (3, 13)
    if is_only_a_cache and not _has_kept_locals(frame):
        frame.f_locals.clear()
    return variables


def _has_kept_locals(frame: FrameType) -> bool:
    """Return whether the program holds the result of `locals()`: its dict has more references than this function's."""
    return sys.getrefcount(frame.f_locals) > sys.getrefcount(sys._getframe().f_locals)


@cache
def _loop_targets(code: CodeType, first: int) -> set[str]:
    """Return the variables that the `for` statements of `code` assign from the line `first` on."""
    targets: set[str] = set()
    pending = 0  # values that the latest FOR_ITER has left to be stored
    for each in dis.get_instructions(code):
        if each.opname == "FOR_ITER":
            pending = int((getattr(each.positions, "lineno", None) or first) >= first)
        elif pending and each.opname.startswith("UNPACK"):
            count = each.arg or 0
            pending += count - 1 if each.opname == "UNPACK_SEQUENCE" else count % 256 + count // 256
        elif pending and each.opname.startswith("STORE"):
            names = [each.argval] if isinstance(each.argval, str) else each.argval or [""]
            stored = names[: min(pending, each.opname.count("STORE"))]  # one instruction may also load a variable
            targets.update(stored)
            pending -= len(stored)
    return targets


@cache
def _accumulators(code: CodeType) -> set[object]:
    """Return the names on the lines of `code` that have `+=`. Such a counter only resembles the run's position."""
    lines = [(each.positions and each.positions.lineno, each) for each in dis.get_instructions(code)]
    adding = {line for line, each in lines if each.argrepr == "+="}
    return {each.argval for line, each in lines if line in adding and isinstance(each.argval, str)}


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


def _has_arrays(value: Any, depth: int) -> bool:
    if _is_array(value):
        return math.prod(value.shape) > 1
    return bool(depth) and any(_has_arrays(item, depth - 1) for _, item in _items(value) or ())


def _is_saved(value: Any, ids: set[int]) -> bool:
    return not isinstance(value, PLAIN) and (_is_among(value, ids) or (_is_array(value) and _memory(value) in ids))


def _has_only_saved(value: Any, ids: set[int], depth: int) -> bool:
    """Return whether `value` is saved, or is only a container of saved objects, such as a list of parameters."""
    items = _items(value) if depth else None
    return _is_saved(value, ids) or (
        items is not None and all(_has_only_saved(each, ids, depth - 1) for _, each in items)
    )


def _has_attributes(value: Any) -> bool:
    kind: type = type(value)
    has_room = kind.__dictoffset__ or _slots(kind)
    return bool(has_room) and not (isinstance(value, type | ModuleType) or inspect.isroutine(value))


def _attributes(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the name and the value of each attribute, in the object's dict or in a slot."""
    kind: type = type(value)
    yield from vars(value).items() if kind.__dictoffset__ else ()
    for name, slot in _slots(kind):
        with suppress(AttributeError):
            yield name, slot.__get__(value)


@cache
def _slots(kind: type) -> list[tuple[str, MemberDescriptorType]]:
    members = (vars(each).items() for each in kind.__mro__ if "__slots__" in vars(each))
    return [(name, each) for name, each in chain.from_iterable(members) if isinstance(each, MemberDescriptorType)]


def _nonlocals(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the variables that the program's own closure assigns, unless they belong to a running function."""
    if isinstance(value, FunctionType) and value.__closure__ and is_own_file(value.__code__.co_filename):
        visible = chain.from_iterable(each.f_code.co_cellvars + each.f_code.co_freevars for each in _callers())
        assigned = _stored_names(value.__code__, 0) - {*visible}
        cells = zip(value.__code__.co_freevars, value.__closure__, strict=True)
        yield from ((name, cell.cell_contents) for name, cell in cells if name in assigned)


def _position_of(iterator: Iterator[Any]) -> str:
    """Return a text that changes as an iterator advances, if it shows that."""
    if isinstance(iterator, GeneratorType):
        frame = iterator.gi_frame if is_own_file(iterator.gi_code.co_filename) else None
        return repr([each for each in _locals_of(frame).values() if isinstance(each, Number)]) if frame else ""
    return repr(iterator) if type(iterator) is itertools.count else str(length_hint(iterator))


def _is_among(value: Any, ids: set[int]) -> bool:
    has_dict = type(value).__dictoffset__ and _has_attributes(value)
    return id(value) in ids or bool(has_dict and id(vars(value)) in ids)


def _file_of(kind: type) -> str:
    return getattr(sys.modules.get(kind.__module__), "__file__", None) or ""


def _has_visible_state(value: Any) -> bool:
    """Return whether `value` is the program's own object, or offers to be saved, unlike a logger or a progress bar."""
    if not _has_attributes(value):
        return False
    kind = type(value)
    is_own = kind.__module__ == "__main__" or is_own_file(_file_of(kind))
    return is_own or hasattr(kind, "state_dict") or kind in (Namespace, SimpleNamespace)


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


def _generator_state(value: Any) -> bytes | None:
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state).encode()
    if isinstance(value, np.random.RandomState):
        return repr(value.get_state()[2:]).encode() + value.get_state()[1].tobytes()
    if type(value) is random.Random:
        return repr(value.getstate()).encode()
    is_torch = "torch" in sys.modules and isinstance(value, sys.modules["torch"].Generator)
    return value.get_state().numpy().tobytes() if is_torch else None


def _reachable(parts: Iterable[object]) -> set[int]:
    """Return the IDs of the objects that `parts` refer to, and the `_memory` of the arrays and gradients among them."""
    found: set[int] = set()
    pending: list[Any] = [*parts]
    for value in islice(pending, SAVED_VALUES):  # breadth first, as the list grows
        if type(value) in weakref.ProxyTypes or isinstance(value, PLAIN) or id(value) in found:
            continue
        found.add(id(value))
        if _is_array(value):
            found.add(_memory(value))
            pending += [value.grad] if is_tensor(value) and value.is_leaf else originals_of(value)
            pending.append(OWNERS.get(id(value)))
        elif isinstance(value, dict | list | tuple | deque) and len(pending) < SAVED_VALUES:
            pending += islice(value.values() if isinstance(value, dict) else value, SAVED_ITEMS)
        elif _has_attributes(value) and not _is_data(value) and type(value).__module__ != "logging":
            pending += [vars(value)] if type(value).__dictoffset__ else [each for _, each in _attributes(value)]
    return found
