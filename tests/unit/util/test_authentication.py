"""The handshake's HMAC equals the standard library's."""

import hmac
import random
import runpy
import sys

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


def test_an_interpreter_without_the_builtin_hash_uses_openssl(monkeypatch):
    for name in ("_sha2", "_sha256"):
        monkeypatch.setitem(sys.modules, name, None)
    names = runpy.run_path(authentication.__file__)
    assert names["compare_digest"] is hmac.compare_digest
    assert names["hmac_sha256"](b"key", b"message") == hmac.digest(b"key", b"message", "sha256")
