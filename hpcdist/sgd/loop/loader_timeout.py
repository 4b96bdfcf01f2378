"""End a job whose loader hangs. The other ranks wait in the run's all-reduce then, where no process group sees them."""

from __future__ import annotations

import logging
import math
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from hpcdist.errors import HUNG
from hpcdist.mpi.world import abort_job

logger = logging.getLogger(__name__)

LOOKS = 8  # within the timeout; counting them leaves out the time for which a job is suspended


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
def ending_if_stuck(seconds: float, awaited: Callable[[], int], rank: int) -> Iterator[None]:
    """End the job if `awaited`, the step whose batch is being loaded or else 0, stays the same for `seconds`."""
    has_ended = threading.Event()

    def watch() -> None:
        latest = looks = 0
        while not has_ended.wait(seconds / LOOKS):
            step = awaited()
            looks = looks + 1 if step and step == latest else 0
            latest = step
            if looks == LOOKS:
                reason = f"its loader has given no batch for step {step} within the process group's timeout"
                logger.error("hpcdist: rank %d ends the job: %s of %g s", rank, reason, seconds)
                abort_job(HUNG)

    threading.Thread(target=watch, name="hpcdist loader timeout", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
