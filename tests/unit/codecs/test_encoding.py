"""Codecs: compression error, and lossless re-encoding of decoded values."""

import numpy as np
import pytest

from hpcdist.codecs import CODECS, codec_of, words
from hpcdist.sgd.reduction.break_even import Cost
from hpcdist.sgd.reduction.methods import check


def passed(codec, values):
    """Encode and decode `values`; return the decoded values and the message size in bytes."""
    message, found = np.empty(codec.nbytes(len(values)), np.uint8), np.full(len(values), 9, np.float32)
    codec.encode(values, message)
    codec.decode(message, found)
    return found, message.nbytes


def numbers(count, seed=0, spread=1.0):
    return np.random.default_rng(seed).normal(0, spread, count).astype(np.float32)


@pytest.mark.sampled
@pytest.mark.parametrize("count", [0, 1, 2, 87, 88, 89, 511, 512, 513, 5000])
@pytest.mark.parametrize("name", [*CODECS, "topk:1", "qsgd:3", "blockwise8:1", "multihop:1000", "votes:8000000"])
def test_re_encoding_decoded_values_is_lossless(name, count):
    codec = codec_of(name)
    for seed, spread in enumerate((1e-30, 1e-3, 1, 1e20)):
        values = numbers(count, seed, spread)
        once, _ = passed(codec, values)
        twice, _ = passed(codec, once)
        assert once.tobytes() == twice.tobytes()
        if name.startswith("votes"):
            once = once[abs(values) <= codec.most]
        assert np.abs(once).max(initial=0) <= np.abs(values).max(initial=0) * 1.01 + name.startswith("votes")


@pytest.mark.parametrize(
    ("name", "bits", "error"),
    [
        ("blockwise8", 8.13, 1e-4),
        ("multihop", 6.0, 8e-4),
        ("onebit", 2.14, 0.4),
        ("qsgd", 4.04, 0.1),
        ("terngrad", 1.81, 3),
        ("topk", 0.65, 1),
    ],
)
def test_bits_per_value_and_error_on_gaussian_input(name, bits, error):
    values = numbers(88 * 512 * 10)
    found, nbytes = passed(codec_of(name), values)
    assert 8 * nbytes / len(values) <= bits
    assert 0.1 * error < np.square(found - values).sum() / np.square(values).sum() < error


@pytest.mark.parametrize("name", ["qsgd", "terngrad"])
def test_stochastic_rounding_is_unbiased(name):
    codec, values = codec_of(name), np.linspace(-1, 1, 512, dtype=np.float32)
    mean = np.mean([passed(codec, values)[0] for _ in range(2000)], axis=0)
    assert np.abs(mean - values).max() < 0.06


@pytest.mark.parametrize("trouble", [np.inf, -np.inf, np.nan])
@pytest.mark.parametrize("name", CODECS)
def test_non_finite_values_reach_the_decoder(name, trouble):
    values = numbers(1000)
    values[700] = trouble
    assert not np.isfinite(passed(codec_of(name), values)[0]).all()


def test_zeros_stay_zeros():
    for name in CODECS:
        assert not passed(codec_of(name), np.zeros(1000, np.float32))[0].any()


@pytest.mark.parametrize(("count", "part", "kept"), [(40, 0.1, 32), (1000, 0.1, 100), (70000, 0.001, 70), (9, 1, 9)])
def test_topk_keeps_the_largest(count, part, kept):
    values = numbers(count)
    found, nbytes = passed(codec_of(f"topk:{part}"), values)
    least = np.sort(np.abs(values))[-kept]
    np.testing.assert_array_equal(found, np.where(np.abs(values) >= least, values, 0))
    assert nbytes == 8 * kept


def test_topk_is_exact_when_its_sample_is_unrepresentative():
    values = np.zeros(100_000, np.float32)
    values[:: len(values) // 4096] = 1  # exactly the sampled positions
    values[5:45] = 2
    found, _ = passed(codec_of("topk:0.0004"), values)
    assert found.nonzero()[0].tolist() == [*range(5, 45)]


def test_votes_are_exact():
    values = np.arange(-9, 10, dtype=np.float32)
    assert passed(codec_of("votes:9"), values)[0].tolist() == values.tolist()
    np.testing.assert_array_equal(passed(codec_of("votes:3"), values)[0], np.where(abs(values) > 3, np.nan, values))


@pytest.mark.compiled
@pytest.mark.parametrize("name", ["blockwise8", "multihop:40", "levels", "qsgd", "terngrad", "onebit", "votes:6"])
def test_python_and_compiled_codecs_are_bitwise_equal(monkeypatch, name):
    values = numbers(100_003)  # more than two tiles of words, and a partial block
    values[1000:2200], values[2500], values[5000:7000], values[9000:9002] = 0, np.nan, 1e-44, (9, -9)
    values[12000:14000] = -np.abs(values[12000:14000])
    assert all(map(words.loop, ("pack", "unpack", "largest", "to_levels", "from_levels", "to_signs", "from_signs")))
    found = passed(codec_of(name), values)[0]
    monkeypatch.setattr(words, "loop", lambda name: None)
    assert found.tobytes() == passed(codec_of(name), values)[0].tobytes()


def test_digit_packing_round_trips_in_any_base():
    random = np.random.default_rng(0)
    for base in (*range(3, 257), 65536, 65537, 2_642_245, 2_642_246, 1 << 24):
        codes = random.choice([0, 1, base // 2, base - 1], (words.digits_in(base), 200)).astype(np.float32)
        codes[:, 0], codes[:, 1], codes[1:, 2] = 0, base - 1, 0
        packed = np.empty(200, np.uint64)
        words.pack(codes.reshape(-1), base, packed)
        assert int(packed[1]) == base ** len(codes) - 1
        np.testing.assert_array_equal(words.unpack(packed, base), codes.reshape(-1), f"base {base}")


def test_cost_model_finds_the_break_even_link_rate():
    plain, cost = Cost(payload=8e6, cores=0.01, buckets=8), Cost(payload=1e6, cores=0.3)
    rate = cost.even(plain)
    assert cost.took(rate) == pytest.approx(plain.took(rate), rel=1e-2)
    assert cost.took(rate / 2) < plain.took(rate / 2)
    assert Cost(payload=9e6, cores=0.0).even(plain) == 0
    assert Cost(payload=1e6, cores=0.001).even(plain) == np.inf


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("zip", "unknown codec 'zip'; choose from blockwise8"),
        ("topk:0", "above 0 and at most 1, got 0.0"),
        ("topk:much", "topk:much: the argument must be the fraction of values to send"),
        ("qsgd:2", "expected 3 to 256 levels"),
        ("qsgd:16", "an odd number of levels"),
        ("blockwise8:0", "a block size of at least 1"),
        ("votes:0", "expected a magnitude from 1 to"),
        ("multihop:inf", "the argument must be the block size"),
    ],
)
def test_invalid_codec_is_rejected(name, says):
    with pytest.raises(ValueError, match=says):
        codec_of(name)


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("votes", "unknown codec 'votes' for gradients"),
        ("signsgd:2", "unknown codec 'signsgd:2'"),
        ("dgc:2", "above 0 and at most 1"),
        ("powersgd:0", "the argument must be the rank"),
        ("powersgd:x", "the argument must be the rank"),
        ("qsgd:2", "expected 3 to 256 levels"),
        ("", "unknown codec ''"),
    ],
)
def test_invalid_gradient_codec_is_rejected(name, says):
    with pytest.raises(ValueError, match=says):
        check(name)
