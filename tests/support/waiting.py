"""Wait for something that another process does."""

import time


def eventually(condition, seconds=120, story=lambda: ""):
    """Poll until `condition()` is true. After `seconds`, fail with the text that `story()` returns."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {seconds} s; {story()}"
        time.sleep(0.1)
