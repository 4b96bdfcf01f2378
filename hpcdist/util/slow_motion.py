"""Pass the latency and the slowdown of virtual hosts to their jobs, which can observe only the nominal rate."""

from __future__ import annotations

import json
import os
from typing import Any

VARIABLE = "HPCDIST_SLOW_MOTION"  # the result of `of_links` in JSON


def of_links(nodes: int) -> dict[str, Any]:
    """Return the `link_latency_us` and the `slowdown` of a job on `nodes` nodes, or nothing if it has no such links."""
    return json.loads(os.environ.get(VARIABLE) or "{}") if nodes > 1 else {}


def in_words(link_latency_us: float, slowdown: float) -> str:
    """Describe a result of `of_links`."""
    return f"virtual links have a latency of {link_latency_us:g} us and a slowdown of {slowdown:g}"
