"""Strict JSON output, and JSON input that is checked against types."""

import json
import math

import pytest

from hpcdist.util import typed_json


def strict(text):
    def refuse(word):
        raise ValueError(word)

    return json.loads(text, parse_constant=refuse)


def test_non_finite_numbers_become_null_at_any_depth():
    document = {"a": math.inf, "b": [1.5, -math.inf, {"c": math.nan}], "d": (math.nan,), "e": "Infinity", "f": None}
    assert strict(typed_json.text(document)) == {
        "a": None, "b": [1.5, None, {"c": None}], "d": [None], "e": "Infinity", "f": None,
    }  # fmt: skip
    assert strict(typed_json.text([1, 2.5], None)) == [1, 2.5]
    assert typed_json.text({}).endswith("\n")


@pytest.mark.parametrize("depth", [0, 1, 2, 9])
def test_lines_writes_one_member_per_line_down_to_a_depth(depth):
    document = {"a": [{"b": [1, 2.5]}, {}], "ä\n": [], "c": None}
    told = typed_json.lines(document, depth)
    assert json.loads(told) == document
    assert len(told.splitlines()) == {0: 1, 1: 5, 2: 8, 9: 13}[depth]


def test_lines_writes_no_non_finite_numbers():
    assert typed_json.lines({"a": [math.inf, [math.nan, 1.0]]}, 1) == '{\n "a": [null, [null, 1.0]]\n}\n'
