"""Numba-compiled reduction loops for float16 and bfloat16. Each pair is reduced in float32 and rounded once.

The loops have the signature of NumPy's ufunc inner loops (see `loops`) and give bitwise-identical results. Numba
supports neither dtype, so values are handled as raw bits: uint16 represents float16 and int16 represents bfloat16.
"""

from __future__ import annotations

import platform
from typing import Any

import numpy as np
from llvmlite import binding as llvm
from llvmlite import ir
from numba import carray, types

from hpcdist.kernels.loops import MAX, PROD, SUM
from hpcdist.kernels.native import elements_at, inner, intrinsic, words_at

TILE = 512  # elements per tile, few enough to stay in the L1 cache between two passes

_I16, _I32, _HALF, _FLOAT = ir.IntType(16), ir.IntType(32), ir.HalfType(), ir.FloatType()


def _has_float16_instructions() -> bool:
    """Return whether the CPU has float16 conversion instructions. Pre-2012 x86 and some virtual CPUs do not."""
    return platform.machine() != "x86_64" or llvm.get_host_cpu_features().get("f16c", False)


def _widen_in_software(builder: Any, bits: Any) -> Any:
    """Emit IR that converts float16 bits to float32 without F16C. An exact multiplication rebiases the exponent."""
    wide = builder.zext(bits, _I32)
    sign, rest = (builder.and_(wide, _I32(mask)) for mask in (0x8000, 0x7FFF))
    rest = builder.shl(rest, _I32(13))
    number = builder.bitcast(builder.fmul(builder.bitcast(rest, _FLOAT), _FLOAT(2.0**112)), _I32)
    is_infinite, is_nan = (builder.icmp_unsigned(sign, rest, _I32(0x0F800000)) for sign in ("==", ">"))
    number = builder.or_(number, builder.select(is_infinite, _I32(0x7F800000), _I32(0)))
    number = builder.or_(number, builder.select(is_nan, _I32(0x7FC00000), _I32(0)))
    return builder.bitcast(builder.or_(number, builder.shl(sign, _I32(16))), _FLOAT)


def _narrow_in_software(builder: Any, number: Any) -> Any:
    """Emit IR that rounds a float32 to float16 bits without F16C (round to nearest, ties to even)."""
    bits = builder.bitcast(number, _I32)
    sign, rest = (builder.and_(bits, _I32(mask)) for mask in (0x80000000, 0x7FFFFFFF))
    odd = builder.and_(builder.lshr(rest, _I32(13)), _I32(1))
    found = builder.lshr(builder.add(builder.add(rest, odd), _I32(0xC8000FFF)), _I32(13))
    small = builder.bitcast(builder.fadd(builder.bitcast(rest, _FLOAT), _FLOAT(0.5)), _I32)  # adding 0.5 rounds
    is_small = builder.icmp_unsigned("<", rest, _I32(0x38800000))
    found = builder.select(is_small, builder.sub(small, _I32(0x3F000000)), found)
    found = builder.select(builder.icmp_unsigned(">=", rest, _I32(0x47800000)), _I32(0x7C00), found)
    nan = builder.or_(builder.and_(builder.lshr(rest, _I32(13)), _I32(0x3FF)), _I32(0x7E00))
    found = builder.select(builder.icmp_unsigned(">", rest, _I32(0x7F800000)), nan, found)
    return builder.trunc(builder.or_(found, builder.lshr(sign, _I32(16))), _I16)


@intrinsic
def widen(_context: Any, bits: Any) -> Any:
    """Convert the bits of a float16 (uint16) or bfloat16 (int16) to float32."""

    def float16(_context: Any, builder: Any, _signature: Any, values: Any) -> Any:
        if not _has_float16_instructions():
            return _widen_in_software(builder, values[0])
        return builder.fpext(builder.bitcast(values[0], _HALF), _FLOAT)

    def bfloat16(_context: Any, builder: Any, _signature: Any, values: Any) -> Any:
        return builder.bitcast(builder.shl(builder.zext(values[0], _I32), _I32(16)), _FLOAT)

    return types.float32(bits), float16 if bits is types.uint16 else bfloat16


@intrinsic
def narrow(_context: Any, number: Any, like: Any) -> Any:
    """Round a float32 to the bits of a float16 or bfloat16, as selected by the type of `like`.

    Rounds to nearest, ties to even. For a NaN, bfloat16 keeps the sign and drops the payload.
    """

    def float16(_context: Any, builder: Any, _signature: Any, values: Any) -> Any:
        if not _has_float16_instructions():
            return _narrow_in_software(builder, values[0])
        return builder.bitcast(builder.fptrunc(values[0], _HALF), _I16)

    def bfloat16(_context: Any, builder: Any, _signature: Any, values: Any) -> Any:
        bits = builder.bitcast(values[0], _I32)
        high = builder.lshr(bits, _I32(16))
        odd = builder.and_(high, _I32(1))
        rounded = builder.lshr(builder.add(builder.add(bits, _I32(0x7FFF)), odd), _I32(16))
        nan = builder.or_(builder.and_(high, _I32(0x8000)), _I32(0x7FC0))
        is_nan = builder.fcmp_unordered("uno", values[0], values[0])
        return builder.trunc(builder.select(is_nan, nan, rounded), _I16)

    return like(types.float32, like), float16 if like is types.uint16 else bfloat16


@intrinsic
def _wins_ties(_context: Any, bits: Any) -> Any:
    """Return whether max and min pick the left of two equal operands: true for float16, false for bfloat16.

    This decides between +0 and -0. Only the type of `bits` is used.
    """
    left_wins = bits is types.uint16
    return types.boolean(bits), lambda _context, _builder, _signature, _values: ir.IntType(1)(left_wins)


@intrinsic
def _quiet(_context: Any, bits: Any) -> Any:
    """Convert the bits of a 16-bit NaN to a quiet NaN. float16 keeps the NaN's payload, bfloat16 only its sign."""

    def float16(_context: Any, builder: Any, _signature: Any, values: Any) -> Any:
        return builder.or_(values[0], _I16(0x0200))

    def bfloat16(_context: Any, builder: Any, _signature: Any, values: Any) -> Any:
        return builder.or_(builder.and_(values[0], _I16(0x8000)), _I16(0x7FC0))

    return bits(bits), float16 if bits is types.uint16 else bfloat16


@inner
def _rounded(result: float, left: Any, right: Any) -> Any:
    """Round `result` to 16 bits. If an operand is NaN, return that NaN quieted, preferring the right operand."""
    x, y = widen(left), widen(right)
    return _quiet(right) if y != y else _quiet(left) if x != x else narrow(result, left)


@inner
def _reduce_in_place(mine: Any, other: Any, operation: int, other_first: bool) -> None:
    """Reduce `other` element-wise into `mine`. Working in place lets the compiler vectorize the loop."""
    if operation == SUM:
        for i in range(len(mine)):
            left, right = (other[i], mine[i]) if other_first else (mine[i], other[i])
            mine[i] = _rounded(widen(left) + widen(right), left, right)
    elif operation == PROD:
        for i in range(len(mine)):
            left, right = (other[i], mine[i]) if other_first else (mine[i], other[i])
            mine[i] = _rounded(widen(left) * widen(right), left, right)
    elif operation == MAX:
        for i in range(len(mine)):
            left, right = (other[i], mine[i]) if other_first else (mine[i], other[i])
            x, y = widen(left), widen(right)
            mine[i] = left if x > y or x != x or (x == y and _wins_ties(left)) else right
    else:
        for i in range(len(mine)):
            left, right = (other[i], mine[i]) if other_first else (mine[i], other[i])
            x, y = widen(left), widen(right)
            mine[i] = left if x < y or x != x or (x == y and _wins_ties(left)) else right


@inner
def _combine(left: Any, right: Any, out: Any, operation: int, others: tuple[bool, bool]) -> None:
    """Write `left` op `right` into `out`. `others` tells whether `out` aliases `left` and `right`, respectively.

    If `out` aliases neither, `left` is copied into `out` tile by tile and reduced in place.
    """
    over_left, over_right = others
    if over_left or over_right:
        _reduce_in_place(out, right if over_left else left, operation, over_right)
        return
    for begin in range(0, len(out), TILE):
        end = min(begin + TILE, len(out))
        for at in range(begin, end):
            out[at] = left[at]
        _reduce_in_place(out[begin:end], right[begin:end], operation, False)


@inner
def _run_loop(arrays: int, count: int, operation: int, like: Any) -> None:
    """Unpack the arguments of a ufunc inner loop and reduce the arrays, whose element type is that of `like`."""
    left, right, out = carray(words_at(arrays), 3)
    n = carray(words_at(count), 1)[0]
    left_, right_ = carray(elements_at(left, like), n), carray(elements_at(right, like), n)
    _combine(left_, right_, carray(elements_at(out, like), n), operation, (out == left, out == right))


def float16(arrays: int, count: int, _steps: int, operation: int) -> None:
    """Reduce two float16 arrays element-wise, using the calling convention of a NumPy ufunc inner loop."""
    _run_loop(arrays, count, operation, np.uint16(0))


def bfloat16(arrays: int, count: int, _steps: int, operation: int) -> None:
    """Reduce two bfloat16 arrays element-wise, using the calling convention of a NumPy ufunc inner loop."""
    _run_loop(arrays, count, operation, np.int16(0))
