"""End a job in which one rank's loader hangs while another waits for it.

The other ranks wait in the run's all-reduce, where no process group sees them. A wait alone ends nothing, because a
rank may be validating; nor does a slow loader alone. A waiting rank tells the others through the group's store.
"""

from __future__ import annotations

import logging
import math
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from hpcdist.errors import HUNG
from hpcdist.mpi.world import abort_job
from hpcdist.sgd.loop.notes import diagnostic

logger = logging.getLogger(__name__)

LOOKS = 8  # within the timeout; counting them leaves out the time for which a job is suspended


@diagnostic("the process group's timeout", lambda: None)
def timeout_of_group() -> float | None:
    """Return the seconds that the program has given PyTorch's default process group as its timeout, if any."""
    dist = sys.modules.get("torch.distributed")
    if not (dist and dist.is_available() and dist.is_initialized()):
        return None
    group = dist.group.WORLD
    seconds = getattr(getattr(group, "engine", None), "timeout", None)  # of hpcdist's own backend
    for device in ("cpu", "cuda") if seconds is None else ():
        with suppress(AttributeError, RuntimeError):
            seconds = group._get_backend(sys.modules["torch"].device(device)).options._timeout.total_seconds()
    default = dist.constants.default_pg_nccl_timeout if dist.get_backend() == "nccl" else dist.default_pg_timeout
    return None if seconds in (math.inf, default.total_seconds()) else seconds


@contextmanager
def ending_if_stuck(seconds: float, steps: Callable[[], tuple[int, int]], rank: int, run: str) -> Iterator[None]:
    """End the job once this rank has loaded one batch for `seconds`, and another has waited that long for it.

    `steps` returns the step whose batch this rank is loading, and the one for which it awaits the others; or zeros.
    """
    has_ended = threading.Event()

    @diagnostic("the process group's timeout", lambda: None)
    def watch() -> None:
        latest = (0, 0)
        looks = 0
        while not has_ended.wait(seconds / LOOKS):
            loading, awaited = now = steps()
            looks = looks + 1 if any(now) and now == latest else 0
            latest = now
            if looks < LOOKS:
                continue
            store = sys.modules["torch.distributed"].distributed_c10d._get_default_store()
            key = f"hpcdist: {run} awaits step {loading or awaited}"
            if awaited and looks == LOOKS:
                store.set(key, "1")
            elif loading and store.check([key]):
                reason = f"its loader has given no batch for step {loading} within the process group's timeout"
                logger.error("hpcdist: rank %d ends the job: %s of %g s, while others wait", rank, reason, seconds)
                abort_job(HUNG)

    threading.Thread(target=watch, name="hpcdist loader timeout", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
