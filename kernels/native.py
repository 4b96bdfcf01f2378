"""Compile Python functions to cacheable object code with Numba, and provide intrinsics for raw memory addresses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from inspect import signature
from typing import Any

from llvmlite import binding as llvm
from llvmlite import ir
from numba import cfunc, njit, types
from numba.extending import intrinsic as _intrinsic

intrinsic: Any = _intrinsic  # typed as Any because callers omit an intrinsic's first (typing context) argument

# Decorator for functions that only compiled code calls. Omitting the Python and C wrappers halves the compile time.
# With NumPy's error model, x / 0 does not raise, so the object code needs no Python exception handling.
inner: Any = partial(njit, no_cpython_wrapper=True, no_cfunc_wrapper=True, error_model="numpy")

_WORD, _INT, _POINTER = ir.IntType(64), ir.IntType(32), ir.IntType(8).as_pointer()


def object_file(function: Callable, name: str, way_in: str) -> bytes:
    """Compile a function and everything it calls into an object file that depends only on libc and CPython.

    Args:
        function: Plain or `inner`-decorated function that takes 64-bit integers and returns one, or None.
        name: Symbol name of the C entry point.
        way_in: Symbol name of the wrapper that Python calls as a built-in function.

    Returns:
        The contents of the object file.
    """
    function = getattr(function, "py_func", function)
    count = len(signature(function).parameters)
    returns = "void" if function.__annotations__["return"] == "None" else "int64"
    made = cfunc(f"{returns}({', '.join(['int64'] * count)})", error_model="numpy")(function)
    module = llvm.parse_assembly(made.inspect_llvm())
    module.get_function(made.native_name).name = name
    module.link_in(_python_wrapper(way_in, name, count, returns, module))
    for each in module.functions:
        if not each.is_declaration and each.name not in (name, way_in):
            each.linkage = "internal"  # lets the optimizer remove unused functions
    target = llvm.Target.from_default_triple().create_target_machine(
        cpu=llvm.get_host_cpu_name(), features=llvm.get_host_cpu_features().flatten(), opt=3, reloc="pic"
    )
    passes = llvm.create_pass_builder(target, llvm.create_pipeline_tuning_options(speed_level=3))
    passes.getModulePassManager().run(module, passes)
    return target.emit_object(module)


def _python_wrapper(name: str, function: str, count: int, returns: str, to: llvm.ModuleRef) -> llvm.ModuleRef:
    """Build an LLVM module with a CPython METH_FASTCALL wrapper that releases the GIL and calls `function`."""
    module = ir.Module()
    module.triple, module.data_layout = to.triple, to.data_layout

    def declared(name: str, result: ir.Type, *arguments: ir.Type) -> ir.Function:
        return ir.Function(module, ir.FunctionType(result, arguments), name)

    compiled = declared(function, ir.VoidType() if returns == "void" else _WORD, *[_WORD] * count)
    wrapper = declared(name, _POINTER, _POINTER, _POINTER.as_pointer(), _WORD)
    _, given, found = wrapper.args
    builder = ir.IRBuilder(wrapper.append_basic_block())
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
    """Call the C function at address `function` with a tuple of 64-bit arguments and return its int result."""

    def generate(_context: Any, builder: Any, signature: Any, values: Any) -> Any:
        words = [builder.extract_value(values[1], i) for i in range(len(signature.args[1]))]
        kind = ir.FunctionType(_INT, [_WORD] * len(words))
        return builder.call(builder.inttoptr(values[0], kind.as_pointer()), words)

    return types.int32(types.int64, arguments), generate


@intrinsic
def fence(_context: Any) -> Any:
    """Emit a memory fence, so that earlier non-temporal stores become visible before any later store."""

    def generate(context: Any, builder: Any, _signature: Any, _values: Any) -> Any:
        builder.fence("seq_cst")
        return context.get_dummy_value()

    return types.void(), generate


@intrinsic
def words_at(_context: Any, address: Any) -> Any:
    """Cast an integer address to an int64 pointer."""
    return types.CPointer(types.int64)(types.int64), _to_pointer


@intrinsic
def elements_at(_context: Any, address: Any, like: Any) -> Any:
    """Cast an integer address to a pointer to elements with the type of `like`."""
    return types.CPointer(like)(types.int64, like), _to_pointer


def _to_pointer(context: Any, builder: Any, signature: Any, values: Any) -> Any:
    return builder.inttoptr(values[0], context.get_value_type(signature.return_type))
