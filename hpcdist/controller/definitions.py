"""Record the definitions that a function depends on, and check that the user has not changed them.

Finding them means reading bytecode and following references, which is done once per trace. The result is a flat list
of places (global variables, closure cells, attributes, items) with the value that each held. A call only compares them.

Every call hashes the arrays and tensors among them and compares the items of the containers, so pass large data as
sharded arrays. The client misses changes to the state of random generators and other compiled objects, and to files
that are mapped read-only. It also misses whatever a function reaches only through `eval`, `globals()` or
`importlib.import_module`.

Each program has its own copy of the variables on each host, until the client closes. A change causes a new trace, which
is slow and resets any state in them.
"""

from __future__ import annotations

import dis
import pickle
import re
import site
import sys
import sysconfig
from argparse import Namespace
from array import ArrayType
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from importlib.util import resolve_name
from itertools import pairwise
from operator import call, is_
from threading import RLock
from types import CellType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np
from xxhash import xxh3_64_intdigest

from hpcdist.controller.trace import Placed, Sharded
from hpcdist.device import accelerator_of
from hpcdist.device.transfers import on_host
from hpcdist.util.paths import PACKAGE

_MISSING = object()
_SCALARS = {type(None), bool, int, float, complex, str, bytes}
_REFLECTION = {"vars", "dir", "getattr", "eval", "__dict__", "asdict", "astuple"}  # these may read any attribute
_FILLING = {"setdefault", "update", "append", "extend"}
_OPAQUE = {"hpcdist", "logging", "threading", "queue", "concurrent"}  # their objects change without the user's doing
_INSTALLED = (
    *(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "platstdlib", "purelib", "platlib")),
    *(f"{folder}/" for folder in (*site.getsitepackages(), site.getusersitepackages(), PACKAGE)),
)
_WRAPPERS: dict[type, tuple[str, ...]] = {
    Placed: ("function",),
    Sharded: ("function", "like"),
    MethodType: ("__func__", "__self__"),
    partial: ("func", "args", "keywords"),
    property: ("fget", "fset"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
}
_RECORDS: WeakSet[Definitions] = WeakSet()
_LOCK = RLock()  # guards `_RECORDS`


class _Place(NamedTuple):
    """A variable, attribute or item, the function that reads it, and the value that it had."""

    address: tuple[int, Any]  # the ID of its owner, and its name or the function that summarises the owner
    read: Callable[[], Any]
    value: Any


class Definitions:
    """The functions, classes, variables and modules that can be reached from `roots`, as they are now.

    Attributes:
        imports: Names of the modules that the user's functions import in their bodies.
    """

    def __init__(self, roots: Iterable[Any]) -> None:
        self._roots = [*roots]
        self._record()
        with _LOCK:
            _RECORDS.add(self)

    def _record(self) -> None:
        search = _Search(self._roots)
        self.imports, self._contents, self._bindings = search.imports, search.contents, search.bindings
        self._reads = [each.read for each in search.bindings], [each.value for each in search.bindings]

    def are_current(self) -> bool:
        """Return whether every definition is unchanged. This runs on every call of a program."""
        for _, read, value in self._contents:
            if not _same(read(), value):
                return False
        reads, values = self._reads
        if all(map(is_, map(call, reads), values)):
            return True
        if self._changes():
            return False
        self._record()  # variables were assigned equal values
        return True

    def _changes(self) -> dict[Hashable, Any]:
        """Return the recorded value of each place that has changed."""
        places = (*self._contents, *self._bindings)
        return {address: value for address, read, value in places if not _same(read(), value)}


class SharedVariables(Definitions):
    """The variables of a script's module-level functions, as all ranks have them before the client's program starts.

    Attributes:
        traced: The addresses of the places that the functions themselves have changed during a trace.
    """

    def __init__(self, program: Callable[..., Any]) -> None:
        script = getattr(program, "__globals__", {})
        self.traced: set[Hashable] = set()
        functions = (each for each in script.values() if type(each) in (FunctionType, Sharded))
        super().__init__(each for each in functions if each is not program)

    def changed_among(self, roots: Iterable[Any]) -> list[str]:
        """Return the names of the variables that `roots` can read and that have changed in this process.

        Caches do not count, because each process fills its own.
        """
        search = _Search(roots)
        readable = {place.address for place in (*search.bindings, *search.contents)} - self.traced
        holders = {id(place.value): place for place in search.bindings}
        changed = []
        for address, read, value in self._bindings:
            if address in readable and address not in search.assigned and not _same(read(), value):
                changed.append(address[1])
        for (owner, summary), read, value in self._contents:
            if (owner, summary) not in readable or summary is len:  # attributes have their own places
                continue
            holder = holders.get(owner)
            now = read()
            if holder and holder.address in search.fillable and value == ():
                continue
            if holder and isinstance(holder.value, dict) and (named := _entries(value, search.literals)):
                value, now = named, _entries(now, search.literals)
            if not _same(now, value):
                changed.append(holder.address[1] if holder else "an object")
        return changed


def _entries(items: tuple[Any, ...], keys: set[str]) -> tuple[Any, ...]:
    """Return the entries with these `keys`, from the `_items` of a dict."""
    half = len(items) // 2
    return tuple(entry for entry in zip(items[:half], items[half:], strict=True) if entry[0] in keys)


@contextmanager
def ignoring_side_effects(roots: Iterable[Any]) -> Iterator[None]:
    """Keep other traces valid if tracing `roots` changes variables.

    Tracing calls the user's functions. Two that increment the same counter would otherwise invalidate each other
    forever, and lose their state on the hosts each time.
    """
    before = Definitions(roots)
    try:
        yield
    finally:
        if effects := before._changes():
            with _LOCK:
                for other in [*_RECORDS]:
                    if isinstance(other, SharedVariables):
                        other.traced.update(effects)
                        continue
                    changes = other._changes()
                    if changes and all(at in effects and _same(effects[at], old) for at, old in changes.items()):
                        other._record()


def _same(first: Any, second: Any) -> bool:
    if first is second:
        return True
    kind = type(first)
    if kind is not type(second):
        return False
    if kind is tuple:
        return len(first) == len(second) and (all(map(is_, first, second)) or all(map(_same, first, second)))
    if isinstance(first, np.number):
        return first.dtype == second.dtype and first.tobytes() == second.tobytes()
    if kind in (float, complex):
        return repr(first) == repr(second)  # 0.0 equals -0.0
    return (kind in _SCALARS or kind is frozenset) and first == second


def is_installed(module: object) -> bool:
    """Return whether the module with this name belongs to Python or to an installed package."""
    if module == "__main__" or not isinstance(found := sys.modules.get(str(module)), ModuleType):
        return False
    file = vars(found).get("__file__") or next(iter(vars(found).get("__path__", ())), None)
    return file.startswith(_INSTALLED) if file else module in sys.builtin_module_names


class _Uses(NamedTuple):
    variables: tuple[str, ...]  # global ones
    names: frozenset[str]  # all that may name an attribute
    imports: tuple[str, ...]  # relative ones start with dots
    assigned: frozenset[str]  # global variables
    filled: frozenset[str]  # global variables


@lru_cache(maxsize=4096)
def _uses(code: CodeType) -> _Uses:
    """Return the names that a function uses, including those in nested functions and comprehensions."""
    variables, names, imports = list[str](), set[str](), list[str]()
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    assigned = {each.argval for each in instructions if each.opname == "STORE_GLOBAL"}
    for at, instruction in enumerate(instructions):
        if instruction.opcode in dis.hasname and instruction.opname != "STORE_ATTR":  # `__init__` stores them all
            names.add(instruction.argval)
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"):
            variables.append(instruction.argval)
        elif instruction.opname == "IMPORT_NAME":
            level, members = (each.argval for each in instructions[at - 2 : at])
            module, parts = "." * level + instruction.argval, instruction.argval.split(".")
            imports += ["." * level + ".".join(parts[: stop + 1]) for stop in range(len(parts))]
            imports += [f"{module}{'.' if instruction.argval else ''}{each}" for each in members or ()]
            names.update(parts)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            inner = _uses(constant)
            variables += inner.variables
            imports += inner.imports
            names |= inner.names
        elif isinstance(constant, str):
            names.update([constant], re.findall(r"\{\w*\.(\w+)", constant))  # also fields such as "{0.rate}"
    filled = _filled_globals(instructions)
    return _Uses(tuple(dict.fromkeys(variables)), frozenset(names), tuple(imports), frozenset(assigned), filled)


def _filled_globals(instructions: list[dis.Instruction]) -> frozenset[str]:
    """Return the global variables to which the instructions may add items, directly or under a local name."""

    def start_of(instruction: dis.Instruction) -> object:
        return instruction.positions and (instruction.positions.lineno, instruction.positions.col_offset)

    def is_filling_call(instruction: dis.Instruction) -> bool:
        return instruction.opname == "LOAD_ATTR" and instruction.argval in _FILLING

    targets = {start_of(each) for each in instructions if each.opname == "STORE_SUBSCR" or is_filling_call(each)}
    return frozenset(
        load.argval
        for load, after in pairwise(instructions)
        if load.opname == "LOAD_GLOBAL" and targets
        if start_of(load) in targets or is_filling_call(after) or after.opname.startswith("STORE_FAST")
    )


def _cell_contents(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return _MISSING


def _items(container: Any) -> tuple[Any, ...]:
    if isinstance(container, np.ndarray):
        return container.shape, *np.asarray(container).ravel().tolist()
    return (*container, *dict.values(container)) if isinstance(container, dict) else tuple(container)


def _array_state(array: Any) -> tuple[Any, ...]:
    values = on_host(array)
    return values.shape, values.strides, values.dtype.str, xxh3_64_intdigest(values.ravel("K").view(np.uint8).data)


def _tensor_state(tensor: Any) -> tuple[Any, ...]:
    """Hash a tensor's values. Its version counter would miss writes through `.data` or NumPy."""
    torch = sys.modules["torch"]
    if torch.nn.parameter.is_lazy(tensor):
        return ()
    try:
        data = tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data
    except (RuntimeError, TypeError):  # not a plain block of memory: sparse, for example
        data = pickle.dumps(tensor)
    return tuple(tensor.shape), str(tensor.dtype), xxh3_64_intdigest(data)


def _mapping_mode(array: Any) -> str | None:
    """Return the mode of the `numpy.memmap` that holds an array's values, if there is one."""
    while isinstance(array.base, np.ndarray):
        array = array.base
    return array.mode if isinstance(array, np.memmap) else None


class _Search:
    """A breadth-first search for the places that functions can read.

    Attributes:
        bindings: Places whose values are compared by identity.
        contents: Places whose values are computed anew for each comparison: lengths, items and hashes.
        imports: See `Definitions`.
        literals: The names and texts in the functions' code.
        assigned: The addresses of the global variables that a function assigns.
        fillable: The addresses of those to which a function adds items.
    """

    def __init__(self, roots: Iterable[Any]) -> None:
        self.bindings: list[_Place] = []
        self.contents: list[_Place] = []
        self.imports: dict[str, None] = {}
        self.literals: set[str] = set()
        self.assigned: set[Hashable] = set()
        self.fillable: set[Hashable] = set()
        self._queue = deque(roots)
        self._addresses: set[Hashable] = set()
        self._names: set[str] = set()
        # Of the user's modules, classes and objects, only the attributes that some code names are followed. Otherwise
        # a counter in `self` would cause a new trace in every step.
        self._namespaces: list[tuple[Any, Mapping[str, Any]]] = []
        seen: dict[int, Any] = {}
        while self._queue:
            while self._queue:
                if id(value := self._queue.popleft()) not in seen:
                    seen[id(value)] = value
                    self._visit(value)
            everything = not self._names.isdisjoint(_REFLECTION)
            for owner, namespace in self._namespaces:
                for name in [*namespace]:
                    if name in self._names or (everything and not str(name).startswith("__")):
                        self._item(owner, namespace, name)

    def _bind(self, owner: Any, name: Hashable, read: Callable[[], Any], follow: bool = True) -> None:
        if (address := (id(owner), name)) not in self._addresses:
            self._addresses.add(address)
            self.bindings.append(place := _Place(address, read, read()))
            if follow:
                self._queue.append(place.value)

    def _item(self, owner: Any, namespace: Mapping[Any, Any], name: Hashable, follow: bool = True) -> None:
        self._bind(owner, name, partial(namespace.get, name, _MISSING), follow)

    def _compare(self, owner: Any, summary: Callable[[Any], Any], value: Any) -> None:
        self.contents.append(_Place((id(owner), summary), partial(summary, value), summary(value)))

    def _visit(self, value: Any) -> None:
        kind = type(value)
        if kind is str:
            self._names.add(value)
        elif kind in _SCALARS:
            pass
        elif kind is FunctionType:
            self._function(value)
        elif kind in _WRAPPERS:
            self._queue += (getattr(value, name) for name in _WRAPPERS[kind])
        elif issubclass(kind, ModuleType):
            if kind is ModuleType and not is_installed(value.__name__):
                self._item(vars(value), vars(value), "__spec__", follow=False)  # a reload replaces it
                self._namespaces.append((vars(value), vars(value)))
        elif issubclass(kind, type):
            self._class(value)
        else:
            self._data(value)
            if str(kind.__module__).partition(".")[0] not in _OPAQUE:
                self._object(value)

    def _function(self, function: FunctionType) -> None:
        variables, cells = function.__globals__, function.__closure__ or ()
        if is_installed(variables.get("__name__")):  # it may be a decorator's wrapper of the user's function
            self._queue += (each for each in map(_cell_contents, cells) if callable(each))
            return
        for name in ("__code__", "__defaults__", "__kwdefaults__"):
            self._bind(function, name, partial(getattr, function, name))
        for cell in cells:
            self._bind(cell, "", partial(_cell_contents, cell))
        uses = _uses(function.__code__)
        self._names |= uses.names
        self.literals |= uses.names
        self._namespaces.append((vars(function), vars(function)))
        for name in uses.variables:
            self._item(variables, variables, name)
        self.assigned.update((id(variables), name) for name in uses.assigned)
        self.fillable.update((id(variables), name) for name in uses.filled)
        for name in uses.imports:
            with suppress(ImportError):  # a relative import outside a package fails when the function runs
                module = resolve_name(name, variables.get("__package__"))
                if not is_installed(module.partition(".")[0]):
                    self.imports[module] = None
                    if module in sys.modules:
                        self._item(sys.modules, sys.modules, module)

    def _class(self, kind: type) -> None:
        if is_installed(kind.__module__):
            return
        namespace = vars(kind)
        self._queue += kind.__bases__
        self._compare(kind, len, namespace)
        self._namespaces.append((kind, namespace))
        called_by_library = not all(base is object or not is_installed(base.__module__) for base in kind.__mro__)
        for name, value in [*namespace.items()]:
            if type(value) is FunctionType and (called_by_library or name.startswith("__")):
                self._item(kind, namespace, name)

    def _data(self, value: Any) -> None:
        kind = type(value)
        is_numpy = issubclass(kind, np.ndarray)
        if issubclass(kind, (tuple, frozenset)):
            self._queue += value
        elif issubclass(kind, (list, dict, set, deque)) or (is_numpy and value.dtype.hasobject):
            self._compare(value, _items, value)
            self._queue += self.contents[-1].value
        elif is_numpy or accelerator_of(value):
            if _mapping_mode(value) != "r":
                self._compare(value, _array_state, value)
        elif issubclass(kind, (bytearray, ArrayType)):
            self._compare(value, xxh3_64_intdigest, value)
        elif issubclass(kind, getattr(sys.modules.get("torch"), "Tensor", ())):
            self._compare(value, _tensor_state, value)

    def _object(self, value: Any) -> None:
        kind = type(value)
        self._queue.append(kind)
        own = [base for base in kind.__mro__ if not is_installed(base.__module__)]
        for name, slot in (each for base in own for each in vars(base).items()):
            if type(slot) is MemberDescriptorType:
                self._bind(value, name, partial(getattr, value, name, _MISSING))
        if not kind.__dictoffset__ or type(attributes := getattr(value, "__dict__", None)) is not dict:
            return
        if "__wrapped__" in attributes and not own:
            self._queue.append(attributes["__wrapped__"])
        elif len(own) == len(kind.__mro__) - 1 or kind in (SimpleNamespace, Namespace):
            self._compare(attributes, len, attributes)
            self._namespaces.append((attributes, attributes))
        else:  # library code may read any attribute
            self._queue.append(attributes)
