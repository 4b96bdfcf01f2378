"""HMAC-SHA256 for the handshake of `listener`, without loading OpenSSL.

`hmac` and `hashlib` load OpenSSL, which adds almost 4 MiB to every rank. Importing them at the first handshake is not
safe: that happens during a hang, when the file system may be what hangs. Like the standard `random` module, this one
therefore uses CPython's built-in hash, and OpenSSL's only if the interpreter was built without it.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hashlib import sha256
    from hmac import compare_digest
else:
    try:
        from _operator import _compare_digest as compare_digest

        if sys.version_info >= (3, 12):
            from _sha2 import sha256
        else:
            from _sha256 import sha256
    except ImportError:
        from hashlib import sha256
        from hmac import compare_digest

__all__ = ["compare_digest", "hmac_sha256"]

BLOCK = 64  # block size of SHA-256, in bytes


def hmac_sha256(key: bytes, message: bytes) -> bytes:
    """Return the same bytes as `hmac.digest(key, message, "sha256")`; see RFC 2104."""
    block = (sha256(key).digest() if len(key) > BLOCK else key).ljust(BLOCK, b"\0")
    inner = sha256(bytes(byte ^ 0x36 for byte in block) + message).digest()
    return sha256(bytes(byte ^ 0x5C for byte in block) + inner).digest()
