"""The C loops of codecs, experts and averages: the same bits as NumPy, and no access outside their arrays."""

import ml_dtypes
import numpy as np
import pytest

from hpcdist.codecs import codec_of
from hpcdist.collectives.agree.signature import accumulator_format
from hpcdist.collectives.run.averaged import host_conversions
from hpcdist.kernels import host_loops
from hpcdist.kernels.rows import Sums, spread_rows, sum_rows

pytestmark = pytest.mark.compiled

COUNTS = (0, 1, 7, 8, 33, 121, 1031, 50_001)
SPECIAL = (0.0, -0.0, np.inf, -np.inf, np.nan, 1e-44, -1e-44, 3e38, -3e38)


@pytest.fixture
def loops():
    assert host_loops.loops_for() is not None
    return host_loops.loops_for()


@pytest.fixture
def assert_same_bits(monkeypatch, loops):
    """Return a function that compares the arrays that its argument computes with the C loops and with NumPy."""

    def compare(compute):
        compiled = compute()
        with monkeypatch.context() as patch:
            patch.setattr(host_loops, "_module", lambda: None)
            plain = compute()
        for one, other in zip(compiled, plain, strict=True):
            np.testing.assert_array_equal(one.view(f"u{one.itemsize}"), other.view(f"u{one.itemsize}"))

    return compare


@pytest.mark.parametrize("count", COUNTS[1:])
@pytest.mark.parametrize("name", ["blockwise8", "multihop:40", "levels", "qsgd", "terngrad", "onebit", "votes:6"])
def test_codecs_send_and_decode_the_same_bits(assert_same_bits, name, count):
    values = np.random.default_rng(count).normal(size=count).astype(np.float32)
    values[300::1009] = np.resize(SPECIAL, len(values[300::1009]))

    def round_trip():
        codec = codec_of(name)
        message, decoded = np.zeros(codec.nbytes(count), np.uint8), np.empty_like(values)
        with np.errstate(all="ignore"):
            codec.encode(values, message)
            codec.decode(message, decoded)
        return message, decoded

    assert_same_bits(round_trip)


@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("ranks", [1, 3, 7, 1000, 32767])
@pytest.mark.parametrize("dtype", [np.int32, np.int64])
def test_integer_means_have_the_same_bits(assert_same_bits, dtype, ranks, count):
    rng, limits = np.random.default_rng(count), np.iinfo(dtype)
    edges = np.array([limits.min, limits.max, -1, 0, 1, limits.min + 1, -(1 << 16), 1 << 16], dtype)
    anywhere = rng.integers(limits.min, limits.max, (2, count), dtype) >> rng.integers(0, limits.bits, count, dtype)
    most, last = np.where(rng.random((2, count)) < 0.3, rng.choice(edges, (2, count)), anywhere)

    def mean():
        parts, out = np.empty((2, 2 * count), dtype), np.empty(count, dtype)
        for part, integers in zip(parts, (most, last), strict=True):
            host_conversions(part, integers, out, ranks)[0]()
        host_conversions(parts[0] * dtype(ranks - 1) + parts[1], most, out, ranks)[1]()
        return parts, out

    assert_same_bits(mean)


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_every_16_bit_float_is_widened_and_rounded_like_numpy(assert_same_bits, dtype):
    halves = np.arange(1 << 16, dtype=np.uint16).view(dtype)
    with np.errstate(invalid="ignore"):
        halves = np.append(halves[~np.isnan(halves)], np.array([np.nan], dtype))

    def convert():
        wide, out = np.empty(len(halves), accumulator_format(halves.dtype, "avg", False).dtype), np.empty_like(halves)
        widen, narrow = host_conversions(wide, halves, out, 3)
        widen()
        widened = wide.copy()
        with np.errstate(all="ignore"):
            wide *= np.float32(1.5)  # makes ties and overflows
        narrow()
        return widened, out

    assert_same_bits(convert)


def test_strided_matrices_fall_back_to_numpy():
    matrix, out = np.arange(24.0).reshape(3, 8)[:, ::2], np.empty((1, 4))
    sum_rows(out, (matrix, Sums(np.array([0, 2]), np.array([2]), np.ones(2))))
    np.testing.assert_array_equal(out[0], matrix[0] + matrix[2])


@pytest.mark.parametrize("function", [spread_rows, sum_rows])
@pytest.mark.parametrize(
    ("where", "terms", "error"),
    [
        ([0, 3], [1, 1], IndexError),
        ([0, -1], [1, 1], IndexError),
        ([0], [1, 1], ValueError),
        ([0, 1], [2], ValueError),
        ([0, 1], [3, -1], ValueError),
    ],
)
def test_rows_outside_a_matrix_are_rejected(loops, function, where, terms, error):
    with pytest.raises(error):
        function(np.zeros((2, 4)), (np.zeros((3, 4)), Sums(np.array(where), np.array(terms), np.ones(2))))


def floats(count):
    return np.zeros(count, np.float32)


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("pack", (floats(79), np.zeros(2, np.uint64), 40, 3), "codes must hold 80"),
        ("unpack", (floats(82), np.zeros(2, np.uint64), 41, 3), "fit in 64 bits"),
        ("unpack", (floats(80), np.zeros(2, np.uint64), 40, 0), "base must be"),
        ("largest", (floats(9), 4, floats(2)), "scales must hold 3"),
        ("largest", (floats(9), 0, floats(2)), "block must be positive"),
        ("largest", (np.zeros(9, np.uint8)[1:].view(np.float32), 4, floats(1)), "aligned"),
        ("to_levels", (floats(9), 9, floats(1), floats(9), 3, np.zeros(8, np.uint16)), "drawn must hold 9"),
        ("to_signs", (floats(9), 9, floats(1), floats(9)), "scales must hold 2"),
        ("from_levels", (floats(9), 9, floats(1), floats(8), 3), "codes must hold 9"),
        ("widen", (0, floats(3), np.zeros(4, np.float16)), "accumulator must hold 4"),
        ("narrow", (2, np.zeros(7, np.int32), np.zeros(4, np.int32), 2), "accumulator must hold 8"),
        ("narrow", (2, np.zeros(8, np.int32), np.zeros(4, np.int32), 0), "ranks must be positive"),
    ],
)
def test_invalid_arguments_are_rejected(loops, name, arguments, message):
    with pytest.raises(ValueError, match=message):
        getattr(loops, name)(*arguments)
