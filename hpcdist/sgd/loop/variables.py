"""Find the program's variables that its loop changes, and that a resume would therefore reset.

This only reads the program's frames. It keeps checksums instead of objects, and reads a bounded part of each variable.
"""

from __future__ import annotations

import inspect
import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import chain, combinations, islice
from numbers import Number
from operator import attrgetter
from types import CodeType, FrameType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpcdist.checkpoint.nested import walk
from hpcdist.sgd.loop.batches import fingerprint
from hpcdist.sgd.loop.clocks import Clocks
from hpcdist.sgd.loop.counters import OwnCount, counts_of
from hpcdist.sgd.loop.flow import Flow, computed_from, places_of
from hpcdist.sgd.loop.frames import (
    accumulators,
    callers,
    loop_frame,
    loop_targets,
    names_between,
    own_names,
    running_frames,
    stored_names,
    variables_in,
    variables_of,
)
from hpcdist.sgd.loop.kept import VariableKey, copied, place_of, state_of
from hpcdist.sgd.loop.notes import Problems, diagnostic
from hpcdist.sgd.loop.objects import (
    ITEMS,
    PLAIN,
    UNPICKLED,
    Sample,
    attributes_of,
    contains_arrays,
    file_of,
    has_attributes,
    has_only_saved,
    has_visible_state,
    is_among,
    is_array,
    is_builtin_iterator,
    is_data,
    is_estimator,
    is_saved_in,
    items_of,
    mark_of_array,
    memory_of,
    nonlocals_of,
    position_of,
    reachable,
    shapes_in,
)
from hpcdist.sgd.loop.samples import sample_of_text
from hpcdist.sgd.loop.seeds import generator_state, is_generator
from hpcdist.sgd.loop.syntax import Place, drawn_with_next, loop_at

DEPTH = 4  # of containers and objects within a variable
VALUES = 512  # within a variable
INNER_LOOPS = 16  # of which a launch watches all variables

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
            self._saved = reachable(saved)
        summary = self._summary(frame, self._saved, self._moving if is_late else None)
        first = self._first_paths.setdefault(is_inner, set(summary))  # later epochs also have leftover temporaries
        before = {path: summary[path] for path in summary if path in first}
        if is_inner and self._above is None:
            self._above = self._names_above(frame)
        self._loops.append(Loop(frame.f_code, before, is_inner, frame.f_lineno))

    def _names_above(self, inner: FrameType) -> set[str]:
        outer = self._loops[0]
        lines = {each.f_code: each.f_lineno for each in callers()}
        names = names_between(outer.code, outer.line + 1, lines.get(outer.code, 0))
        return names if inner.f_code is outer.code else names | names_between(inner.f_code, 0, inner.f_lineno)

    @diagnostic("the seeds", bool)
    def names_seed(self) -> bool:
        """Return whether the code above the inner loop, which is about to begin, has a name such as `set_seed`."""
        if not self._loops:
            return False
        names = self._names_above(loop_frame()) if self._above is None else self._above
        return any("seed" in name.lower() for name in names)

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
        self._saved = reachable([*saved, state])
        entries = [part for part in state.values() if isinstance(part, dict)]
        changes = Changes([], {}, [])
        counters = {name for loop in self._loops for name in accumulators(loop.code)}
        for loop in self._loops:
            changed = self._changed(loop, entries)
            variables = variables_in(loop.code) if changed else {}
            for name, places in changed.items():
                is_shared = loop.code is self._loops[0].code or _root(name) not in own_names(loop.code)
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
            places: set[Place] = {(str(name),) for name in stored_names(loop.code, loop.line) - self._bound[loop.code]}
            Flow(running_frames(), lambda _: False, loop.code, loop.line, places, False, reads=reads).matters()
        variables = variables_in(loop.code) if self._reads[loop.code] else {}
        names = (name for name in sorted(self._reads[loop.code] & variables.keys()) if not self.is_harmless(name))
        return [VariableKey(loop.code.co_name, name, loop.is_inner) for name in names if state_of(variables[name])]

    def _assigned_numbers(self, loop: Loop) -> Iterator[str]:
        """Yield the numbers that the loop may assign: its variables, and attributes that their objects' methods set."""
        variables = variables_in(loop.code)
        assigned = stored_names(loop.code, loop.line)
        for (name, *keys), mark in loop.before.items():
            root, _, attribute = name.partition(".")
            if keys or not isinstance(mark, int | float) or self.is_harmless(name) or name in self._values:
                continue
            methods = vars(type(variables.get(root))).items() if attribute else ()
            codes = (each.__code__ for key, each in methods if key != "__init__" and inspect.isfunction(each))
            if name in assigned or any(attribute in stored_names(code, 0) for code in codes):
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
            return is_saved_in(value, self._saved) and not (is_generator(value) or is_data(value))

        outer = self._loops[0]
        for frame in callers() if self._loops[-1].is_inner else ():
            code = frame.f_code
            variables = variables_of(frame)
            loop = Loop(code, {}, True, frame.f_lineno)
            lines = range(outer.line + 1 if code is outer.code else 0, loop.line)
            for root, *keys in sorted(computed_from(is_state, code, lines, variables)):
                owner = variables.get(root)
                is_attribute = keys and has_visible_state(owner) and not hasattr(type(owner), "state_dict")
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
            value = _found(variables_in(loop.code), key.name)
            state = {} if is_data(value) or has_only_saved(value, self._saved, DEPTH) else state_of(value)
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
        is_saved = partial(is_saved_in, ids=self._saved)
        problems = {}
        for count in counts:
            flow = Flow(
                running_frames(), is_saved, code, line, {count.variable}, False, counting_loop=loop_at(code, line)
            )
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

    @diagnostic("the variables", list)
    def unsaveable(self, keys: Iterable[VariableKey]) -> list[VariableKey]:
        """Return those of this rank's variables that a checkpoint cannot hold, such as iterators."""
        return [key for key in keys if not self._state(key)]

    def _state(self, key: VariableKey) -> dict[str, Any]:
        frames = (frame for frame in callers() if frame.f_code.co_name == key.function)
        with suppress(StopIteration, AttributeError):
            return state_of(attrgetter(key.name)(SimpleNamespace(**variables_of(next(frames)))))
        return {}

    @diagnostic("run.values", list)
    def deciding_values(self, names: Iterable[str], saved: Iterable[object], skips_loop: bool) -> list[str]:
        """Return those entries of `values` that matter from the beginning of the latest loop on."""
        loop = self._loops[-1]
        frames = running_frames()
        holders = places_of(self._values, loop.code, frames[loop.code])
        is_saved = partial(is_saved_in, ids=reachable(each for each in saved if each is not self._values))

        def matters(name: str) -> bool:
            places = {(*holder, name) for holder in holders}
            has_arrays = contains_arrays(self._values[name], DEPTH)
            return Flow(frames, is_saved, loop.code, loop.line, places, has_arrays, skips_loop).matters()

        return [name for name in names if name in self._values and matters(name)]

    def array_shapes(self) -> dict[str, str]:
        """Return a digest of the shapes in each variable of `array_samples`, except those with floats.

        Floats may come from an all-reduce, which rounds differently on another number of ranks.
        """
        digests: dict[str, str] = {}
        marks = self._loops[0].before if self._loops else {}
        for path, mark in marks.items():
            if isinstance(mark, Sample) or not path[1:]:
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
            if isinstance(mark, Sample):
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
        return {name: self.matters(name) for name in unlisted}

    def matters(self, name: str) -> bool:
        """Return whether a variable of the outer loop, or a place within it such as "a.b", can change a result."""
        return self._blocks(self._loops[0], name, {(*name.split("."),)})

    def is_harmless(self, name: str) -> bool:
        """Return whether the program has listed a variable, or the object whose attribute it is."""
        return name in self._harmless or _root(name) in self._harmless

    def _blocks(self, loop: Loop, name: str, places: set[Place], skips_loop: bool = False) -> bool:
        question = loop.code, loop.line, frozenset(places), skips_loop
        if question not in self._verdicts:
            frames = running_frames()
            variables = frames.get(loop.code, {})
            value = _found(variables, name)
            arrays = {other: each for other, each in variables.items() if is_array(value) and is_array(each)}
            views = {other: each for other, each in arrays.items() if memory_of(each) == memory_of(value)}
            places = places | {(other,) for other in views}  # a summary has only one name for an array and its views
            is_saved = partial(is_saved_in, ids=self._saved)
            flow = Flow(frames, is_saved, loop.code, loop.line, places, contains_arrays(value, DEPTH), skips_loop)
            flow.tiles = _tiles(views)
            saved = (each for each in variables.values() if is_saved(each))
            own_shapes = {*shapes_in(value, DEPTH)}
            flow.is_like_weights = bool(own_shapes) and any(
                shape in own_shapes for each in saved for shape in shapes_in(each, DEPTH)
            )
            flow.is_outer = not loop.is_inner
            self._verdicts[question] = flow.matters()
            self._companions |= flow.companions if self._verdicts[question] else set()
        return self._verdicts[question] or (not skips_loop and name.rpartition(".")[2] in self._companions)

    def _changed(self, loop: Loop, entries: list[dict], among: Collection[str] | None = None) -> dict[str, set[Place]]:
        """Return the names that have changed, such as "best" or "self.steps", and the places within them."""
        names = {root for path in loop.before if (root := _root(path[0])) in (among or [root])}
        frame = next((frame for frame in callers() if frame.f_code is loop.code), None) if names else None
        if frame is None:
            return {}

        def is_copy(name: str, mark: object) -> bool:
            return name in self._values or any(part.get(name, part) is mark for part in entries)

        def is_time(path: tuple) -> bool:
            owner = variables.get(_root(path[0]))
            file = file_of(type(owner)) if has_attributes(owner) else ""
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
        targets = loop_targets(frame.f_code, line if frame.f_code is code else 0)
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
        return summary

    def _marks(self, path: tuple, value: Any, skipped: set[int], depth: int) -> Iterator[tuple[tuple, object]]:
        """Yield the path and the mark of everything in `value` that is not `skipped`, which then has its arrays too."""
        self._visits[path[0]] += 1
        if isinstance(value, str | bytes):
            yield path, sample_of_text(value)
        elif isinstance(value, PLAIN) and not isinstance(value, np.void):  # that is a view of an array
            may_be_time = type(value) in (int, datetime) or (type(value) is float and not math.isnan(value))
            yield path, value if may_be_time or isinstance(value, bool) else repr(value)
        elif not depth or self._visits[path[0]] > VALUES or is_data(value) or is_among(value, skipped):
            return
        elif is_array(value):
            if memory_of(value) not in skipped:
                skipped.add(id(value))  # a second name for it is not reported
                yield path, mark_of_array(value, is_variable=len(path) == 1)
        elif (state := generator_state(value)) is not None:
            yield path, xxhash.xxh3_64_hexdigest(state)
        elif is_builtin_iterator(value):
            if str(path[-1]).rpartition(".")[2] in self._drawn:
                yield path, position_of(value, DEPTH)
        elif isinstance(value, FunctionType):
            for key, item in nonlocals_of(value):
                yield from self._marks((*path, key), item, skipped, depth - 1)
        elif (items := items_of(value)) is not None:
            yield path, f"{len(value)} items" if isinstance(value, Collection) else ""
            for key, item in islice(items, ITEMS):
                yield from self._marks((*path, key if isinstance(key, PLAIN) else hash(key)), item, skipped, depth - 1)
        elif is_estimator(value) and not has_visible_state(value):
            fitted = ((key, item) for key, item in attributes_of(value) if key.endswith("_"))
            yield path, [(key, mark_of_array(item, False)) for key, item in fitted if is_array(item)]
        elif has_visible_state(value):
            yield path, ""
            for key, item in [*islice(attributes_of(value), VALUES)]:
                is_named = len(path) == 1 and len(self._visits) < VALUES and not hasattr(type(value), "state_dict")
                yield from self._marks((f"{path[0]}.{key}",) if is_named else (*path, key), item, skipped, depth - 1)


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
