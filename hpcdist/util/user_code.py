"""Load the user's functions, which are named as FILE.py:FUNCTION.

This executes the file, so the name must come from the command line or a config file, and never from stored data.
"""

from __future__ import annotations

import gc
import importlib.util
import inspect
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

import numpy as np
import xxhash

from hpcdist.util.paths import named_file
from hpcdist.util.storage import patiently, resolved

_torch_seed: list[int] = []  # the latest seed, which PyTorch gets if the user's code imports it later
_USUAL_THRESHOLDS = gc.get_threshold()
_RARE = 500_000  # new objects between two garbage collections; more than the imports of a training run create
_RARE_SECONDS = 5.0


@contextmanager
def rare_garbage_collection() -> Iterator[None]:
    """Spare a short process the searches of its modules for garbage, also at exit, unless it loads the user's code."""
    gc.set_threshold(_RARE)
    ending = threading.Timer(_RARE_SECONDS, usual_garbage_collection)
    ending.daemon = True
    ending.start()
    try:
        yield
    finally:
        ending.cancel()
        if gc.get_threshold()[0] == _RARE:  # a user's object may have a file to flush
            gc.freeze()


def usual_garbage_collection() -> None:
    """End `rare_garbage_collection`, before work whose cycles may hold large arrays."""
    if gc.get_threshold()[0] == _RARE:
        gc.set_threshold(*_USUAL_THRESHOLDS)


def names_code(name: str) -> bool:
    """Return whether `name` has the form FILE.py:FUNCTION. No file is opened."""
    return name.rpartition(":")[0].endswith(".py")


def load_function(name: str) -> Callable[..., Any]:
    """Execute the file of FILE.py:FUNCTION, unless it has already run, and return the function.

    Raises:
        ValueError: If the file cannot be read or executed, or does not define the function.
    """
    file, _, function = name.rpartition(":")
    path = named_file(file)
    try:
        changed = patiently(path.stat).st_mtime_ns
    except OSError as error:
        raise ValueError(f"{name}: {path} cannot be read: {error.strerror}") from None
    loaded = getattr(_module(resolved(path), changed), function, None)
    if not callable(loaded):
        raise ValueError(f"{path} has no function {function!r}")
    return loaded


@cache
def _module(path: Path, _changed: int) -> Any:
    """Execute a Python file and return it as a module. Cached per path and modification time."""
    usual_garbage_collection()
    name = f"hpcdist_own_{xxhash.xxh32_hexdigest(bytes(path))}"
    spec = importlib.util.spec_from_file_location(name, path, loader=SourceFileLoader(name, str(path)))
    assert spec
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look up their module in sys.modules
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))  # like a script, the file may import its neighbours
    try:  # the loader could reuse stale bytecode of an equally long file written moments earlier
        exec(compile(patiently(path.read_bytes), path, "exec"), vars(module))
    except Exception as error:
        raise ValueError(f"{path} cannot be run: {describe_error(error, path)}") from error
    return module


def forget_files() -> None:
    """Make `load_function` execute each file again."""
    _module.cache_clear()


def load_seeded(name: str) -> Callable[..., Any]:
    """Return the result of `load_function`. Random values that the file draws as it runs are equal on all ranks."""
    seed_generators(0)
    return load_function(name)


def call_seeded(name: str, seed: int, **arguments: Any) -> Any:
    """Call FILE.py:FUNCTION with seeded random number generators, so that all ranks get the same result.

    Raises:
        ValueError: If the function cannot be loaded or raises an exception. The message has the line number.
    """
    function = load_seeded(name)
    seed_generators(seed)
    if sys.modules.get("torch"):  # the function may create its module on the GPU
        _seed_gpu()
    try:
        return function(**arguments)
    except Exception as error:
        raise ValueError(f"{name} failed: {describe_failure(error, name)}") from error


def seed_generators(*key: int | bytes) -> None:
    """Seed the global generators of Python, NumPy and PyTorch as a function of `key`, without importing PyTorch."""
    seed = xxhash.xxh32_intdigest(b" ".join(part if isinstance(part, bytes) else b"%d" % part for part in key))
    set_seeds(seed, seed, seed)


def set_seeds(python: int, numpy: int, torch: int) -> None:
    """Give each library's global generator its own 32-bit seed. PyTorch gets its seed when it is imported."""
    import random

    random.seed(python)
    np.random.seed(numpy)  # noqa: NPY002, the user's code may draw from the global generator
    is_first = not _torch_seed
    _torch_seed[:] = [torch]
    if is_first:
        from hpcdist.util.import_hooks import after_import

        after_import("torch", _seed_torch)
        after_import("torch", _seed_gpu)
    elif sys.modules.get("torch"):
        _seed_torch()


def _seed_torch() -> None:
    torch = sys.modules["torch"]
    torch.default_generator.manual_seed(_torch_seed[0])
    if torch.cuda.is_initialized():  # it never is in a data worker
        torch.cuda.manual_seed_all(_torch_seed[0])


def _seed_gpu() -> None:
    """Seed the generators of PyTorch's GPUs, now or when CUDA starts. This is too slow for each sample."""
    sys.modules["torch"].cuda.manual_seed_all(_torch_seed[0])


@cache
def forward_methods(kind: type) -> list[FunctionType]:
    """Return the `forward` of a class of PyTorch modules, and the methods and properties that it names, recursively."""
    classes = [each for each in kind.__mro__ if each is not sys.modules["torch"].nn.Module]
    names = ["forward"]
    functions = []
    for name in names:  # the list grows
        members = (vars(each).get(name) for each in classes)
        for member in (each.fget if isinstance(each, property) else each for each in members):
            if inspect.isfunction(member) and inspect.isfunction(function := inspect.unwrap(member)):
                functions.append(function)
                names += {each for code in nested_code(function.__code__) for each in code.co_names} - {*names}
    return functions


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield `code`, and that of the functions within it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def describe_failure(error: BaseException, *names: str) -> str:
    """Format an exception that one of these FILE.py:FUNCTION raised, in one line; see `describe_error`."""
    return " ".join(describe_error(error, *(named_file(name.rpartition(":")[0]).resolve() for name in names)).split())


def describe_error(error: BaseException, *paths: Path) -> str:
    """Format an exception from the user's files, including the line number where it was raised."""
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if Path(frame.filename) in paths]
    where = f"{frames[-1].filename}, line {frames[-1].lineno}: " if frames else ""
    return f"{where}{type(error).__name__}: {error}".removesuffix(": ")
