"""Binary reductions: the result does not depend on which operand is overwritten, and 16-bit floats round once."""

import math
from fractions import Fraction

import numpy as np
import pytest
from support.buffers import bits, distinct, special

from hpcdist.kernels.average import joined, split_up
from hpcdist.kernels.reduce import DTYPES, OPS, average, binary, combination

FLOATS = [name for name, dtype in DTYPES.items() if dtype.kind != "i"]
HALVES = ["float16", "bfloat16"]


def combined(op, left, right, into):
    """Compute `left` op `right` on copies, writing the result over one of them."""
    left, right = left.copy(), right.copy()
    out = left if into == "left" else right
    with np.errstate(all="ignore"):
        combination(op, left, right, out)()
    return out


@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("dtype", FLOATS)
def test_result_is_bitwise_independent_of_the_overwritten_operand(dtype, op):
    """Two peers each overwrite their own operand and must get the same bits, NaNs included."""
    left, right = special(2, 67, dtype)
    for count in (1, 2, 3, 16, 17, 67):
        for start in range(0, 67 - count + 1, count):
            part = slice(start, start + count)
            over_left = combined(op, left[part], right[part], "left")
            over_right = combined(op, left[part], right[part], "right")
            np.testing.assert_array_equal(bits(over_left), bits(over_right))


@pytest.mark.parametrize("dtype", HALVES)
def test_16_bit_floats_are_combined_in_float32_and_rounded_once(dtype):
    left, right = distinct(2, 100, dtype)
    for op in ("sum", "prod"):
        exact = binary(op)(left.astype(np.float32), right.astype(np.float32))
        np.testing.assert_array_equal(bits(combined(op, left, right, "left")), bits(exact.astype(left.dtype)))


def test_max_and_min_propagate_nan():
    left, right = np.array([1.0, np.nan]), np.array([np.nan, 1.0])
    for op in ("max", "min"):
        assert np.isnan(combined(op, left, right, "left")).all()


@pytest.mark.parametrize("dtype", ["int32", "int64"])
def test_integers_wrap_as_in_c(dtype):
    info = np.iinfo(dtype)
    assert combined("sum", np.full(3, info.max, dtype), np.ones(3, dtype), "left").tolist() == [info.min] * 3


@pytest.mark.parametrize("dtype", ["int32", "int64"])
def test_split_integer_average_is_exact_and_rounds_toward_zero(dtype):
    info = np.iinfo(dtype)
    edges = [*range(-6, 7), info.min, info.min + 1, info.max - 1, info.max]
    for size in (1, 2, 3, 5, 8):
        values = np.random.default_rng(size).choice(np.array(edges, dtype), (size, 500))
        values[:, : len(edges)] = edges
        parts = sum(split_up(row) for row in values)
        wanted = [math.trunc(Fraction(sum(column), size)) for column in values.T.tolist()]
        assert joined(parts, size).tolist() == wanted


@pytest.mark.parametrize("dtype", FLOATS)
def test_float_average_is_correctly_rounded(dtype):
    array = distinct(1, 200, dtype)[0]
    wide = np.float32 if dtype in HALVES else array.dtype
    quotient = (array.astype(wide) / np.asarray(3, wide)).astype(array.dtype)
    average(array, 3)
    np.testing.assert_array_equal(bits(array), bits(quotient))


@pytest.mark.parametrize("dtype", HALVES)
def test_average_is_correct_when_the_world_size_does_not_fit_the_dtype(dtype):
    """Neither float16 nor bfloat16 can represent 4097, and 70000 overflows float16."""
    for size in (4097, 70_000):
        array = np.full(4, 1000.0, DTYPES[dtype])
        average(array, size)
        assert array.astype(float) == pytest.approx(1000 / size, rel=2**-8)


def test_dtypes_are_keyed_by_their_names():
    assert [dtype.name for dtype in DTYPES.values()] == list(DTYPES)


def test_unknown_op_error_lists_the_choices():
    with pytest.raises(ValueError, match="no operation 'mean'; choose from sum, avg, max, min, prod"):
        binary("mean")
