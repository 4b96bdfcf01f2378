"""Location of the per-user cache directory."""

from __future__ import annotations

import errno
import os
from collections.abc import Mapping
from pathlib import Path


def user_cache(environment: Mapping[str, str] = os.environ) -> Path:
    """Return `$XDG_CACHE_HOME/hpcdist`, or `~/.cache/hpcdist` by default. The directory may not exist yet.

    Raises:
        OSError: If the user has no home directory, for example in a container without a passwd entry.
    """
    chosen = environment.get("XDG_CACHE_HOME")
    try:
        return Path(chosen or Path.home() / ".cache") / "hpcdist"
    except RuntimeError:
        advice = "the current user has no home directory; set HOME or XDG_CACHE_HOME to a writable directory"
        raise OSError(errno.ENOENT, advice) from None
