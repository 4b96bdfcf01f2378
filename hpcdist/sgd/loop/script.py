"""Compare a script's settings, length and data with those of the stored run that it continues or skips."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable
from typing import Any, NoReturn

from mpi4py import MPI

from hpcdist.sgd.loop.batches import BatchSource
from hpcdist.sgd.loop.contents import RunContents
from hpcdist.sgd.loop.notes import Problems, RunNotes, or_harmless, unlisted
from hpcdist.sgd.loop.resume import Resume
from hpcdist.sgd.loop.schedule_lengths import schedule_lengths
from hpcdist.sgd.loop.variables import Variables

NUMBER = re.compile(r"\d+\.?\d*(?:e[-+]\d+)?")
SCALING_POWERS = (1, 0.5, -1)  # of the number of ranks: the linear rule, the square-root rule, and counts of steps


class Script:
    """The request of this launch. Create it before the parts are restored. The `refuse` methods are collective.

    Args:
        comm: The ranks of the run.
        contents: Its parts.
        variables: This rank's variables.
        notes: The run's messages.
        harmless: See `Run`.
        fail: Ends the run with a message.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        contents: RunContents,
        variables: Variables,
        notes: RunNotes,
        harmless: Collection[str],
        fail: Callable[[str], NoReturn],
    ) -> None:
        self._comm = comm
        self._contents = contents
        self._variables = variables
        self._notes = notes
        self._harmless = harmless
        self._fail = fail
        self._settings = contents.scripts_settings() | schedule_lengths(contents.parts)
        self._subsets: set[tuple[int, str]] = set()  # the `BatchSource.split` of the variables before the loop
        self._trained_subsets: set[tuple[int, str]] = set()  # those of them that the loop has drawn from

    def watch_data(self, objects: Iterable[Any]) -> None:
        """Note the splits among the objects that exist when the loop begins."""
        self._subsets = self._contents.subsets_among(objects)

    def note_source(self, source: BatchSource) -> None:
        """Note which of those splits an epoch trains on."""
        if self._subsets:
            self._trained_subsets.update(self._subsets.intersection(source.split()))

    def record(self) -> dict[str, Any]:
        """Return this rank's metadata for a save."""
        record: dict[str, Any] = {"settings": self._settings}
        if samples := self._variables.array_samples():
            record |= {"array samples": samples, "array shapes": self._variables.array_shapes()}
        if self._trained_subsets:
            record["subsets"] = [[*subset] for subset in sorted(self._trained_subsets)]
        return record

    def ignored_edits(self, resume: Resume) -> Problems:
        """Return the script's edited settings that the restore has replaced."""
        edits = []
        for setting, stored in schedule_lengths(self._contents.parts).items():
            if (given := self._settings.get(setting, stored)) != stored:
                edits.append(f"the script sets {setting} to {given}, but the schedule keeps its stored {stored}")
        if resume.is_resized:  # a schedule may count the steps of an epoch
            self._notes.warn(*edits)
            edits.clear()
        for setting in self._contents.overridden_settings():
            given = self._settings[setting]
            if (stored := resume.own.get("settings", {}).get(setting, given)) != given:
                edits.append(f"the script sets {setting} to {given}, but the optimizer keeps its stored {stored}")
        return {f"{text}; to change it, assign it inside the inner loop": "schedule" for text in edits}

    def refuse_other_request(self, resume: Resume, epochs: range | None, end: int) -> None:
        """Refuse to skip the loop, if the restored parts are not the result of what the script now asks for.

        `end` is that of the `epochs`, or without epochs the length of the only loop.
        """
        problems: Problems = {}
        stored = resume.shared
        if epochs is None:
            had, ranks = stored["finished"], len(stored["ranks"])
            is_shorter = 0 < end < had and not resume.is_resized
            is_longer = end > had and end * self._comm.size > (had + 1) * ranks  # even if the ranks divide it
            if is_shorter or is_longer:
                advice = f", and can be extended only on {ranks} ranks" if is_longer else ""
                problems[f"its loop has {end} batches, but the run had {had}{advice}"] = "length"
        elif end <= stored.get("given epoch", end) or not epochs:
            return  # an earlier stage of the script, or a launch that only evaluates
        elif (stored["epoch"], stored["batch"]) > (end, 0):
            problems[f"its loop ends before epoch {end}, but the run has trained that epoch"] = "length"
        growth = self._comm.size / len(stored["ranks"])
        lengths = schedule_lengths(self._contents.parts)  # they may count the steps of an epoch
        for setting, first in resume.own.get("settings", {}).items():
            now = self._settings.get(setting, first)
            if now != first and not (resume.is_resized and (setting in lengths or _is_scaled(first, now, growth))):
                problems[f"it sets {setting} to {now}, but the run had {first}"] = "schedule"
        if found := unlisted(self._comm, problems, self._harmless):
            self._fail(
                f"{resume.checkpoint.path} is not the result of this script: {'; '.join(found)}. To train anew, use "
                f"another folder. {or_harmless('use the stored result', found.values(), self._harmless)}"
            )
        self.refuse_other_data(resume)

    def refuse_other_data(self, resume: Resume) -> None:
        """Refuse if the script's data or its split is not that of the stored run."""
        if not resume.shared["in epoch"]:  # otherwise the loader itself is checked
            resume.check_subsets(self._subsets)
        by_rank = self._comm.allgather(self._variables.other_arrays(resume.comparable_arrays(self._variables)))
        if names := [*dict.fromkeys(name for each in by_rank for name in each)]:
            text = (
                f"these arrays differ from the stopped run's, as random ones do without a seed: {', '.join(names)}. If "
                "they split the data, training and test samples would be mixed; seed their generator, and start anew"
            )
            used = [name for name in names if any(each.get(name) for each in by_rank)]
            if used:
                self._fail(f"{text}. {or_harmless('resume with the new arrays', used, self._harmless)}")
            self._notes.warn(text)


def _is_scaled(first: str, now: str, growth: float) -> bool:
    """Return whether a setting differs only by a usual rule for `growth` times as many ranks."""
    numbers = zip(NUMBER.findall(first), NUMBER.findall(now), strict=True)
    return NUMBER.split(first) == NUMBER.split(now) and all(
        old == new or any(math.isclose(float(old) * growth**power, float(new), rel_tol=0.1) for power in SCALING_POWERS)
        for old, new in numbers
    )
