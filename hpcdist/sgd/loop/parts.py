"""The objects that a run saves, behind one interface."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping, MutableSequence
from typing import Any

from hpcdist.checkpoint.finite import memory_of
from hpcdist.checkpoint.layout import ArrayEntry
from hpcdist.checkpoint.nested import items_of, path_of
from hpcdist.checkpoint.state_dicts import inner
from hpcdist.sgd.loop.seeds import is_generator


class Part:
    """An object with `state_dict` and `load_state_dict`.

    Attributes:
        given: The program's object.
        is_plain: Whether `state` returns the program's own containers, which a restore must fill in place.
        must_be_finite: Whether NaN or an infinity in its arrays means that the run has diverged.
        is_module: Whether it is a PyTorch module.
        has_experts: Whether it is a module with sharded experts, whose other parameters must be the same on all ranks.
    """

    has_experts = False
    is_module = False
    is_plain = False
    must_be_finite = True

    def __init__(self, given: Any) -> None:
        self.given = given

    def state(self) -> Any:
        """Return the nested state to save."""
        return self.given.state_dict()

    def to_verify(self, name: str) -> dict[str, Any]:
        """Return the state that a resumed step must reproduce, by the names to report. `name` is that of the part."""
        return {name: self.state()}

    def destination(self, entries: Mapping[str, ArrayEntry]) -> Any:
        """Return the nested state to restore into, given the stored arrays by their paths within this part."""
        return self.state()

    def load(self, state: Any) -> None:
        """Continue from a restored state."""
        self.given.load_state_dict(state)

    def can_copy(self, path: str) -> bool | None:
        """Return whether other ranks can continue from rank 0's array `path` if theirs differed. None is unknown."""
        return None

    def is_replicated(self, path: str) -> bool:
        """Return whether data-parallel training should keep the array `path` equal on all ranks."""
        return not self.can_copy(path)


class Absent(Part):
    """Stands for a part that only other ranks have."""

    def state(self) -> None:
        """See `Part`."""

    def load(self, state: Any) -> None:
        """See `Part`."""


class Carried(Part):
    """Stored state that none of the program's objects holds."""

    must_be_finite = False

    def state(self) -> Any:
        """See `Part`."""
        return self.given

    def load(self, state: Any) -> None:
        """See `Part`."""
        self.given = state

    def can_copy(self, path: str) -> bool:
        """See `Part`."""
        return True


class ArraysPart(Part):
    """An array, or a dict, list or tuple of arrays and plain values."""

    is_plain = True

    def state(self) -> Any:
        """See `Part`."""
        return self.given

    def destination(self, entries: Mapping[str, ArrayEntry]) -> Any:
        """See `Part`."""
        self._before = dict(self.given) if isinstance(self.given, MutableMapping) else {}
        return self.given

    def load(self, state: Any) -> None:
        """Check that the restore has reached the program's own objects."""
        before, self._before = self._before, {}
        if not _is_same(self.given, state):
            raise ValueError("it has another shape or type than in the checkpoint, or shares memory with another part")
        if missing := [key for key in before if key not in state]:
            raise ValueError(f"the checkpoint lacks its entry {missing[0]!r}")


class ValuesPart(ArraysPart):
    """`Run.values`. An entry that the checkpoint lacks keeps its initial value."""

    must_be_finite = False

    def to_verify(self, name: str) -> dict[str, Any]:
        """See `Part`."""
        return {f"run.{name}.{key}": value for key, value in self.given.items()}

    def load(self, state: Any) -> None:
        """See `Part`."""
        for key, value in self._before.items():
            self.given.setdefault(key, value)

    def can_copy(self, path: str) -> bool:
        """See `Part`."""
        return True


def named_objects(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a part or a generator under its name, or those in a container, such as a list of optimizers."""
    items = None if _is_stateful(value) else items_of(value)
    if items is None or not any(map(_is_stateful, items.values())):
        yield name, value
        return
    for key, item in items.items():
        yield from named_objects(path_of(name, key), item)


def part_of(name: str, value: Any) -> Part:
    """Return the `Part` for an object with `state_dict`, or for nested arrays.

    Raises:
        TypeError: A restore could not change the object in place.
    """
    if _is_stateful(value):
        if not hasattr(value, "load_state_dict"):
            raise TypeError(f"the part {name} has state_dict(), but no load_state_dict()")
        return Part(value)
    if not _is_mutable(value):
        raise TypeError(
            f"the part {name} is a {type(value).__name__}, which has no state_dict() and cannot be restored in place; "
            "keep numbers in run.values, pass an object's attributes as vars(x), and keep JAX arrays in a dict that "
            "the loop updates. Run's settings are save_every, keep, values, comm, harmless, may_differ and verify"
        )
    return ArraysPart(value)


def _is_stateful(value: object) -> bool:
    return hasattr(value, "state_dict") or is_generator(value)


def _is_mutable(value: Any) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_mutable, value))
    return isinstance(value, MutableMapping | MutableSequence) or bool(memory_of(inner(value)))


def _is_same(given: Any, restored: Any) -> bool:
    if isinstance(given, tuple) and isinstance(restored, tuple):
        return len(given) == len(restored) and all(map(_is_same, given, restored))
    return restored is given
