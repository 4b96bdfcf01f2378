"""Size limits of pipeline schedules, mostly counted in passes. A pass is one micro-batch on one stage."""

from __future__ import annotations

MAX_PASSES = 1 << 21  # about two minutes to build and simulate
MAX_PASSES_PER_RANK = 1 << 17  # the simulation's time grows with the square of this number
MAX_COMPARED = 1 << 19  # ranks x micro-batches for `pipeline predict`, which simulates every schedule
MAX_SLOTS = 1 << 27  # cells of the printed table, including idle ones
MAX_DRAWN = 1 << 16  # passes in a picture
PASS_NBYTES = 1400  # memory per pass in a simulation


def check_passes(name: str, ranks: int, passes: int) -> None:
    """Raise `ValueError` if the pipeline schedule `name` is too large. `passes` is stages x micro-batches."""
    limit = min(MAX_PASSES, MAX_PASSES_PER_RANK * ranks)
    if passes > limit:
        raise ValueError(
            f"{name}: stages x micro-batches is {passes}, but the limit on {ranks} ranks is {limit}; "
            "use fewer stages or micro-batches"
        )
