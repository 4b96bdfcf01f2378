"""Which calls share a trace."""

import threading
from collections import namedtuple
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from functools import partial
from itertools import combinations

import numpy as np
import pytest

from hpcdist.controller.trace_cache import key_of
from hpcdist.errors import ArgumentError

Pair = namedtuple("Pair", "first second")


@dataclass(frozen=True)
class Rate:
    value: float


@dataclass
class Settings:
    rate: float


def constants():
    """Return values of which many are equal, although a function can tell any two apart."""
    numbers = [1, 1.0, True, 1 + 0j, np.float32(1), np.float64(1), np.int8(1), Fraction(1), Decimal(1), Decimal("1.0")]
    zeros = [0.0, -0.0, 0j, -0j, np.float32(0.0), np.float32(-0.0), float("nan"), None]
    containers = [(1, 2), [1, 2], Pair(1, 2), (1.0, 2), ((1,), 2), (1, (2,)), frozenset([1]), frozenset([1.0])]
    mappings = [{1: 0}, {1.0: 0}, {"a": 1}, {"a": 1.0}, {"a": 0, "b": 0}, {"b": 0, "a": 0}]
    objects = [Rate(2), Rate(2.0), Settings(2), Settings(2.0), slice(1), slice(1.0), range(0), range(1, 1)]
    return [*numbers, *zeros, *containers, *mappings, *objects, np.dtype("f4"), "f4", b"f4", np.float32]


def test_constants_that_a_function_can_tell_apart_have_different_keys():
    for first, second in combinations(constants(), 2):
        assert key_of(print, (first,)) != key_of(print, (second,)), (first, second)


def test_identical_constants_share_a_key():
    for first, second in zip(constants(), constants(), strict=True):
        assert len({key_of(print, (first,)), key_of(print, (second,))}) == 1, first


def test_a_constant_that_is_changed_in_place_gets_a_new_key():
    class Local:  # pickle refuses it
        def __init__(self):
            self.rate, self.lock = 1, threading.Lock()

    for settings in (Settings(1), Local()):
        before = key_of(print, (settings,))
        assert key_of(print, (settings,)) == before
        settings.rate = 1.0
        assert key_of(print, (settings,)) != before


def test_functions_that_compare_equal_are_told_apart_by_their_state():
    assert key_of(Rate(2), ()) != key_of(Rate(2.0), ())
    assert key_of(partial(pow, 2), ()) != key_of(partial(pow, 2.0), ())


def test_a_numpy_array_is_refused_as_an_argument():
    with pytest.raises(ArgumentError, match=r"a NumPy array cannot be an argument; pass it to client\.scatter"):
        key_of(print, ({"x": [np.zeros(2)]},))
