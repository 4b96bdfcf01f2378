"""Find the settings of learning-rate schedulers that depend on the length of the run, which a restore overwrites."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

from hpcdist.sgd.loop.notes import diagnostic
from hpcdist.sgd.loop.parts import Part

LENGTHS = ("T_max", "total_steps", "total_iters", "t_initial", "milestones", "_milestones")
MOST_SCHEDULERS = 1024  # wrappers may refer to each other


@diagnostic("the schedules", dict)
def schedule_lengths(parts: Mapping[str, Part]) -> dict[str, str]:
    """Return those settings of the schedulers among `parts` and within them, as texts by their descriptions."""
    lengths = {}
    pending = [(name, part.given) for name, part in parts.items() if not part.is_plain]
    for name, scheduler in islice(pending, MOST_SCHEDULERS):  # the list grows
        settings = getattr(scheduler, "__dict__", {})
        pending += [(f"{name}[{index}]", inner) for index, inner in enumerate(settings.get("_schedulers", ()))]
        if hasattr(settings.get("scheduler"), "state_dict"):  # in a wrapper such as Accelerate's
            pending.append((name, settings["scheduler"]))
        for key in filter(settings.__contains__, LENGTHS):
            value = settings[key]
            lengths[f"{key} of {name}"] = str(sorted(value) if isinstance(value, dict) else value)
    return lengths
