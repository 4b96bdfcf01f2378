"""What compiles functions for `machine_code`, and what they need beside Numba: functions and memory by addresses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from inspect import signature
from typing import Any

from llvmlite import binding as llvm
from llvmlite import ir
from numba import cfunc, njit, types
from numba.extending import intrinsic as _intrinsic

intrinsic: Any = _intrinsic  # what it makes is called with one argument less than it is written with

# For functions that compiled functions call: without a way in from Python and C, it takes half the time to compile.
# Nothing raises an error, so that the object file of a function needs no Python to handle it: x / 0 is as in NumPy.
inner: Any = partial(njit, no_cpython_wrapper=True, no_cfunc_wrapper=True, error_model="numpy")

_WORD, _INT, _POINTER = ir.IntType(64), ir.IntType(32), ir.IntType(8).as_pointer()


def object_file(function: Callable, name: str, way_in: str) -> bytes:
    """Compile a function of 64-bit integers, which returns one or None, with all that it calls.

    What comes of it needs nothing but the C library and Python.

    Args:
        function: Compiled by `inner`, or not yet.
        name: Of the function in the object file.
        way_in: Name of the built-in function of Python that calls it.
    """
    function = getattr(function, "py_func", function)
    count = len(signature(function).parameters)
    returns = "void" if function.__annotations__["return"] == "None" else "int64"
    made = cfunc(f"{returns}({', '.join(['int64'] * count)})", error_model="numpy")(function)
    module = llvm.parse_assembly(made.inspect_llvm())
    module.get_function(made.native_name).name = name
    module.link_in(_way_in(way_in, name, count, returns, module))
    for each in module.functions:
        if not each.is_declaration and each.name not in (name, way_in):
            each.linkage = "internal"  # so that what nobody calls any more is left out
    target = llvm.Target.from_default_triple().create_target_machine(
        cpu=llvm.get_host_cpu_name(), features=llvm.get_host_cpu_features().flatten(), opt=3, reloc="pic"
    )
    passes = llvm.create_pass_builder(target, llvm.create_pipeline_tuning_options(speed_level=3))
    passes.getModulePassManager().run(module, passes)
    return target.emit_object(module)


def _way_in(name: str, function: str, count: int, returns: str, to: llvm.ModuleRef) -> llvm.ModuleRef:
    """A built-in function of Python that calls the compiled one; see METH_FASTCALL in Python's C API."""
    module = ir.Module()
    module.triple, module.data_layout = to.triple, to.data_layout

    def declared(name: str, result: ir.Type, *arguments: ir.Type) -> ir.Function:
        return ir.Function(module, ir.FunctionType(result, arguments), name)

    compiled = declared(function, ir.VoidType() if returns == "void" else _WORD, *[_WORD] * count)
    way = declared(name, _POINTER, _POINTER, _POINTER.as_pointer(), _WORD)
    _, given, found = way.args
    builder = ir.IRBuilder(way.append_basic_block())
    with builder.if_then(builder.icmp_signed("!=", found, _WORD(count)), likely=False):
        builder.call(declared("PyErr_BadArgument", _INT), ())
        builder.ret(_POINTER(None))
    to_word = declared("PyLong_AsLongLong", _WORD, _POINTER)
    words = [builder.call(to_word, [builder.load(builder.gep(given, [_WORD(at)]))]) for at in range(count)]
    state = builder.call(declared("PyEval_SaveThread", _POINTER), ())
    result = builder.call(compiled, words)
    builder.call(declared("PyEval_RestoreThread", ir.VoidType(), _POINTER), [state])
    result = _WORD(0) if returns == "void" else result
    builder.ret(builder.call(declared("PyLong_FromLongLong", _POINTER, _WORD), [result]))
    return llvm.parse_assembly(str(module))


@intrinsic
def call(_context: Any, function: Any, arguments: Any) -> Any:
    """Call the C function at an address with a tuple of 64-bit arguments; the int it returns."""

    def generate(_context: Any, builder: Any, signature: Any, values: Any) -> Any:
        words = [builder.extract_value(values[1], i) for i in range(len(signature.args[1]))]
        kind = ir.FunctionType(_INT, [_WORD] * len(words))
        return builder.call(builder.inttoptr(values[0], kind.as_pointer()), words)

    return types.int32(types.int64, arguments), generate


@intrinsic
def fence(_context: Any) -> Any:
    """Let all that was stored past the caches be seen before what is stored next."""

    def generate(context: Any, builder: Any, _signature: Any, _values: Any) -> Any:
        builder.fence("seq_cst")
        return context.get_dummy_value()

    return types.void(), generate


@intrinsic
def words_at(_context: Any, address: Any) -> Any:
    """The address as a pointer to 64-bit words."""
    return types.CPointer(types.int64)(types.int64), _to_pointer


@intrinsic
def elements_at(_context: Any, address: Any, like: Any) -> Any:
    """The address as a pointer to elements like this one."""
    return types.CPointer(like)(types.int64, like), _to_pointer


def _to_pointer(context: Any, builder: Any, signature: Any, values: Any) -> Any:
    return builder.inttoptr(values[0], context.get_value_type(signature.return_type))
