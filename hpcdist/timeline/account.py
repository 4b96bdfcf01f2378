"""Divide a rank's time into parts that add up to the run."""

from __future__ import annotations

import numpy as np

from hpcdist.timeline.events import PHASES, Events, Ints, covered_until
from hpcdist.timeline.stretches import Activity
from hpcdist.util.recorder import Phase

PARTS = {  # the key in summary.json, and the printed name
    "own_work": "the program's own work",
    "waiting_for_data": "waiting for data",
    "waiting_for_later_ranks": "waiting for later ranks",
    "scatter_reduce": "scatter-reduce",
    "all_gather": "all-gather",
    "other_communication": "other communication",
    "checkpoints": "checkpoints",
    "start_up": "hpcdist's start-up",
    "end": "hpcdist's end",
    "rest_of_hpcdist": "the rest of hpcdist",
}
PHASE_KEYS = {phase: f"{name.replace('-', '_')}_seconds" for phase, name in PHASES.items()}
IN_ORDER = Phase.CHECK, Phase.SCATTER_REDUCE, Phase.ALL_GATHER, Phase.OTHER  # of a call
IN_HPCDIST = Activity.WORK, Activity.BETWEEN_SPANS
INTERVAL = np.dtype([("start", np.int64), ("end", np.int64)])


def account_of(
    stretches: Events, arrivals: Events, usual: Activity, start: int, end: int, steps: tuple[int, int]
) -> dict:
    """Return the keys of a rank in summary.json that divide its time from `start` to `end`.

    Args:
        stretches: The rank's stretches.
        arrivals: Its arrivals, by start.
        usual: What it does before its first stretch and after its last.
        start: In nanoseconds.
        end: Likewise.
        steps: The start of the rank's first step and the end of its last.
    """
    stretches = stretches.compress((stretches["end"] > start) & (stretches["start"] < end))
    bounds = np.clip(np.append(stretches["start"], stretches["end"][-1:]), start, end)
    lengths = np.diff(bounds)
    by_activity = np.bincount(stretches["activity"], lengths, len(Activity))
    by_activity[usual] += end - start - lengths.sum()
    is_blocked = stretches["activity"] == Activity.BLOCKED

    complete = np.where(arrivals["is_abandoned"], arrivals["end"], np.minimum(arrivals["last"], arrivals["end"]))
    all_free = np.minimum(arrivals["last_free"], arrivals["end"])
    waiting = _covered(np.append(arrivals["start"], arrivals["free"]), np.append(complete, all_free), bounds)
    saved_from = np.maximum(arrivals["start"], arrivals["last"] - arrivals["checkpoint_delay"])
    for_checkpoints = _covered(saved_from, np.minimum(arrivals["last"], complete), bounds)[is_blocked].sum()
    for_ranks = waiting[is_blocked].sum()
    phases = _without_waits(stretches, lengths, waiting)
    blocked_phases = phases[is_blocked].sum(axis=0)
    scatter_reduce, all_gather = blocked_phases[[Phase.SCATTER_REDUCE, Phase.ALL_GATHER]]
    first, last = np.clip(steps, start, end)
    start_up = _in_hpcdist(stretches, usual, start, first)
    ending = _in_hpcdist(stretches, usual, last, end)
    parts = {
        "own_work": by_activity[Activity.OWN],
        "waiting_for_data": by_activity[Activity.LOADING],
        "waiting_for_later_ranks": for_ranks - for_checkpoints,
        "scatter_reduce": scatter_reduce,
        "all_gather": all_gather,
        "other_communication": by_activity[Activity.BLOCKED] - for_ranks - scatter_reduce - all_gather,
        "checkpoints": by_activity[Activity.CHECKPOINT] + for_checkpoints,
        "start_up": start_up,
        "end": ending,
        "rest_of_hpcdist": by_activity[[*IN_HPCDIST]].sum() - start_up - ending,
    }
    totals = {
        **{key: phases[:, phase].sum() for phase, key in PHASE_KEYS.items()},
        "overlapped_seconds": phases[stretches["activity"] == Activity.OWN].sum(),
        "summing_seconds": stretches["summing"].sum(),
        "waiting_seconds": np.maximum(lengths - stretches["summing"], 0)[is_blocked].sum(),
        "late_seconds": (arrivals["start"] - arrivals["first"]).sum(),
        "waiting_for_ranks_seconds": (arrivals["last"] - arrivals["start"]).sum(),
    }
    return {**_in_seconds(totals), "account": _in_seconds(parts)}


def _in_hpcdist(stretches: Events, usual: Activity, start: int, end: int) -> np.number:
    """Return the time from `start` to `end` that belongs to hpcdist, and to no other part."""
    lengths = np.clip(stretches["end"], start, end) - np.clip(stretches["start"], start, end)
    outside = end - start - lengths.sum() if usual in IN_HPCDIST else 0
    return lengths[np.isin(stretches["activity"], IN_HPCDIST)].sum() + outside


def _in_seconds(nanoseconds: dict[str, np.number]) -> dict[str, float]:
    return {key: float(value) / 1e9 for key, value in nanoseconds.items()}


def _covered(starts: Ints, ends: Ints, bounds: Ints) -> Ints:
    """Return for how long any of the intervals lasts between each two `bounds`."""
    intervals = np.zeros(len(starts), INTERVAL)
    intervals["start"] = starts
    intervals["end"] = np.maximum(starts, ends)
    return np.diff(covered_until(intervals.take(np.argsort(starts, kind="stable")), bounds))


def _without_waits(stretches: Events, lengths: Ints, waiting: Ints) -> Ints:
    """Return each stretch's time by phase, once all ranks have arrived. A wait for them precedes the transfers."""
    phases = stretches["phases"].copy()
    surplus = np.maximum(waiting, phases.sum(axis=1) - (lengths - waiting))  # more if the stretch has been cut
    for phase in IN_ORDER:
        taken = np.minimum(phases[:, phase], surplus)
        phases[:, phase] -= taken
        surplus -= taken
    return phases
