"""HMAC-SHA256 for the handshake of `listener`, without loading OpenSSL.

`hmac` and `hashlib` load OpenSSL, which adds almost 4 MiB to every rank. Importing them at the first handshake is not
safe: that happens during a hang, when the file system may be what hangs. Like the standard `random` module, this one
therefore uses CPython's built-in hash, and OpenSSL's only if the interpreter was built without it.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

BLOCK = 64  # block size of SHA-256, in bytes


def _builtin(module: str, name: str, public_module: str) -> Any:
    """Return the function `name` of a CPython module, or else its equivalent in `public_module`."""
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError):
        return getattr(import_module(public_module), name.removeprefix("_"))


_sha256 = _builtin("_sha2" if sys.version_info >= (3, 12) else "_sha256", "sha256", "hashlib")
compare_digest = _builtin("_operator", "_compare_digest", "hmac")  # takes the same time wherever the bytes differ


def hmac_sha256(key: bytes, message: bytes) -> bytes:
    """Return the same bytes as `hmac.digest(key, message, "sha256")`; see RFC 2104."""
    block = (_sha256(key).digest() if len(key) > BLOCK else key).ljust(BLOCK, b"\0")
    inner = _sha256(bytes(byte ^ 0x36 for byte in block) + message).digest()
    return _sha256(bytes(byte ^ 0x5C for byte in block) + inner).digest()
