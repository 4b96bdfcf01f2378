"""A module's extra state survives JSON exactly, and other types are refused by name."""

import json
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest

from hpcdist.checkpoint.extra_state import decode, encode

VALUES = [
    None,
    [Counter("aab"), deque([1, 2], 3), defaultdict(list, a=[1])],
    [True, 0, -(1 << 70), 0.1, -0.0, 1.0, float("nan"), float("-inf"), complex(1, float("inf"))],
    ("é", "", b"\x00\xff", bytearray(b"a")),
    {"z": {1, 2}, 3: frozenset({(1, "a")}), (1, None): OrderedDict(b=[], a=()), "tuple": {}},
    np.arange(6, dtype=">i2").reshape(2, 3).T,
    [np.empty((0, 3), np.float16), np.array(2.5), np.array(["ab", "c"]), np.ones(2, ml_dtypes.bfloat16)],
    [np.float64(0.1), np.float32("nan"), np.bool_(True), np.uint64(2**64 - 1), np.datetime64("2020-01-02")],
]


@pytest.mark.parametrize("value", VALUES, ids=range(len(VALUES)))
def test_values_come_back_with_their_types(value):
    assert repr(decode(json.loads(json.dumps(encode(value), allow_nan=False, sort_keys=True)))) == repr(value)


@pytest.mark.parametrize(
    ("value", "named"), [(Path("a"), "PosixPath"), (UserDict(a=1), "UserDict"), (np.array([None]), "dtype object")]
)
def test_other_types_are_refused_by_name(value, named):
    with pytest.raises(ValueError, match=f"{named} cannot be saved as extra state"):
        encode({"nested": [value]})


def test_unknown_stored_type_is_refused():
    with pytest.raises(ValueError, match="unknown type 'eval'"):
        decode({"eval": "1"})


def test_the_ordered_dict_of_earlier_releases_is_read():
    assert repr(decode({"OrderedDict": [["b", 1], ["a", {"tuple": []}]]})) == repr(OrderedDict(b=1, a=()))
