"""The handshake's HMAC equals the standard library's."""

import hashlib
import hmac
import random

import pytest

from hpcdist.util import authentication
from hpcdist.util.authentication import compare_digest, hmac_sha256


@pytest.mark.parametrize("key_length", [0, 1, 32, 63, 64, 65, 200])
def test_hmac_equals_that_of_the_standard_library(key_length):
    generator = random.Random(key_length)
    for length in range(130):
        key, message = generator.randbytes(key_length), generator.randbytes(length)
        assert hmac_sha256(key, message) == hmac.digest(key, message, "sha256")


def test_digests_are_compared_by_value():
    assert compare_digest(b"abc", b"abc")
    assert not compare_digest(b"abc", b"abd")
    assert not compare_digest(b"abc", b"ab")


def test_an_interpreter_without_the_builtin_functions_uses_the_public_ones():
    assert authentication._builtin("_absent", "sha256", "hashlib") is hashlib.sha256
    assert authentication._builtin("math", "_compare_digest", "hmac") is hmac.compare_digest
