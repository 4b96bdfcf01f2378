"""Reading the timeline files of earlier releases."""

import json
from typing import Any

from hpcdist.util.recorder import launch_digest


def launch_of(arrays: Any) -> tuple[int, int]:
    """Return when a file's process began, and the digest of its launch. A file of 0.9.0 has neither."""
    if "launch" not in arrays:
        return 0, -1
    launch = json.loads(str(arrays["launch"]))
    return launch["began"], launch_digest(launch["id"])
