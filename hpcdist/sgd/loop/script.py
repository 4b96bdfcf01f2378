"""Compare a script's settings, length and data with those of the stored run that it continues or skips."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Mapping
from types import CodeType
from typing import Any, NoReturn

from mpi4py import MPI

from hpcdist.sgd.loop.batches import BatchSource, LoaderData
from hpcdist.sgd.loop.contents import RunContents
from hpcdist.sgd.loop.early_ends import step_limits
from hpcdist.sgd.loop.notes import Problems, RunNotes, or_harmless, unlisted
from hpcdist.sgd.loop.resume import Resume
from hpcdist.sgd.loop.schedule_settings import function_counts, schedule_lengths
from hpcdist.sgd.loop.variables import Variables

NUMBER = re.compile(r"\d+\.?\d*(?:e[-+]\d+)?")
RATE_POWERS = (1, 0.5)  # of the number of ranks: the linear rule and the square-root rule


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
        self._counts = function_counts(contents.parts)
        self._subsets: set[tuple[int, str]] = set()  # the `BatchSource.split` of the variables before the loop
        self._trained_subsets: set[tuple[int, str]] = set()  # those of them that the loop has drawn from
        self._loaders: set[LoaderData] = set()  # the `BatchSource.data` of those variables
        self._trained_loader: LoaderData | None = None  # the first of them that the loop has drawn from
        self._step_limits: set[int] = set()
        self._end_record: dict[str, bool] = {}

    def watch(self, code: CodeType, variables: Mapping[str, Any]) -> None:
        """Note the splits, the loaders and the limits of steps in the function whose loop begins."""
        self._subsets = self._contents.subsets_among(variables.values())
        self._loaders = self._contents.loaders_among(variables.values())
        self._step_limits = step_limits(code, variables)

    def note_end(self, step: int, cuts_epoch: bool) -> None:
        """Note that the run ends after `step`, and whether it leaves out the rest of an epoch."""
        if step in self._step_limits:
            self._end_record = {"at step limit": True, "cuts epoch": cuts_epoch}

    def refuse_other_step_limit(self, resume: Resume, is_complete: bool) -> None:
        """Refuse if the run ended at the script's limit of steps, and cannot give the result for the present one."""
        if not resume.own.get("at step limit"):
            return
        step = resume.checkpoint.step
        has_same_limit = step in self._step_limits
        if is_complete:
            cause = "" if has_same_limit else "the script now has another limit"
        elif has_same_limit:
            cause = "the script would continue past that limit"
        else:
            cause = "a continuation would leave out the rest of that epoch" if resume.own["cuts epoch"] else ""
        if found := unlisted(self._comm, {cause: "length"} if cause else {}, self._harmless):
            purpose = "use the stored result" if is_complete else "continue all the same"
            self._fail(
                f"the run ended with a break after step {step}, and {'; '.join(found)}. To train anew, use another "
                f"folder. {or_harmless(purpose, found.values(), self._harmless)}"
            )

    def note_source(self, source: BatchSource) -> None:
        """Note which of those an epoch trains on."""
        if self._subsets:
            self._trained_subsets.update(self._subsets.intersection(source.split()))
        if self._loaders and not self._trained_loader and (loader := source.data()) in self._loaders:
            self._trained_loader = loader

    def record(self) -> dict[str, Any]:
        """Return this rank's metadata for a save."""
        record: dict[str, Any] = {"settings": self._settings, **self._end_record}
        if self._counts:
            record["function counts"] = self._counts
        if samples := self._variables.array_samples():
            record |= {"array samples": samples, "array shapes": self._variables.array_shapes()}
        if self._trained_subsets:
            record["subsets"] = [[*subset] for subset in sorted(self._trained_subsets)]
        if self._trained_loader:
            record["loader"] = [*self._trained_loader]
        return record

    def ignored_edits(self, resume: Resume) -> Problems:
        """Return the script's edited settings that the restore has replaced."""
        replaced = {}
        lengths = schedule_lengths(self._contents.parts)
        for setting, restored in (lengths | self._contents.overridden_settings()).items():
            given = self._settings.get(setting, restored)
            # The loop may have changed a setting itself, so the stored run's script is the reference.
            first = restored if setting in lengths else resume.own.get("settings", {}).get(setting, given)
            if given not in (first, restored):
                replaced[setting] = first
        problems = {}
        for setting, first in replaced.items():
            owner = "schedule" if setting in lengths else "restored state"
            text = f"the script sets {setting} to {self._settings[setting]}, but the {owner} keeps its stored {first}"
            if self._follows_ranks(resume, setting, first, may_be_count=False):
                self._notes.warn(text)
            elif self._follows_ranks(resume, setting, first):
                problems[f"{text}, which counts steps of the earlier global batch; keep that batch"] = "schedule"
            else:
                problems[f"{text}; to change it, assign it inside the inner loop"] = "schedule"
        return problems | self._counts_of_other_batch(resume)

    def _counts_of_other_batch(self, resume: Resume) -> Problems:
        """Return a problem for each count in a schedule's function that has followed the number of ranks."""
        growth = self._comm.size / len(resume.shared["ranks"])
        problems = {}
        for name, first in resume.own.get("function counts", {}).items():
            if _is_divided(first, now := self._counts.get(name, first), growth):
                text = f"the script sets {name} to {now} instead of {first}, but the schedule has counted steps"
                problems[f"{text} of the earlier global batch; keep that batch"] = "schedule"
        return problems

    def _follows_ranks(self, resume: Resume, setting: str, first: str, may_be_count: bool = True) -> bool:
        """Return whether a rate, or a count of steps, differs from the `first` one only by a rule for the new ranks."""
        now = self._settings[setting]
        if not resume.is_resized or NUMBER.split(first) != NUMBER.split(now):
            return False
        growth = self._comm.size / len(resume.shared["ranks"])
        powers = () if setting in schedule_lengths(self._contents.parts) else RATE_POWERS
        pairs = zip(map(float, NUMBER.findall(first)), map(float, NUMBER.findall(now)), strict=True)
        return all(
            (may_be_count and _is_divided(old, new, growth))
            or any(math.isclose(old * growth**power, new) for power in powers)
            for old, new in pairs
            if old != new
        )

    def _other_loader(self, resume: Resume, may_change_batch: bool = False) -> Problems:
        """Return a problem if the script has loaders, and none of them is like the one that the run was trained on."""
        if "loader" not in resume.own or not self._loaders:
            return {}
        stored = LoaderData(*resume.own["loader"])
        growth = self._comm.size / len(resume.shared["ranks"])
        sizes = {loader.samples for loader in self._loaders}
        has_size = stored.samples in sizes or any(_is_divided(stored.samples, size, growth) for size in sizes)
        loaders = {each._replace(batch=stored.batch) for each in self._loaders} if may_change_batch else self._loaders
        if stored in loaders or (resume.is_resized and has_size):  # each rank may have its own part of the data
            return {}
        has_shape = any(loader[:2] == stored[:2] for loader in loaders)
        difference = "their values or their order differ" if has_shape else "no loader has that"
        return {f"the run had {stored}, and {difference}": "data"}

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
        for setting, first in resume.own.get("settings", {}).items():
            now = self._settings.get(setting, first)
            if now != first and not self._follows_ranks(resume, setting, first):
                problems[f"it sets {setting} to {now}, but the run had {first}"] = "schedule"
        problems |= self._other_loader(resume)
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
            if found := unlisted(self._comm, self._other_loader(resume, may_change_batch=True), self._harmless):
                self._fail(
                    f"the script's data is not that of {resume.checkpoint.path}: {'; '.join(found)}. If a split has no "
                    "seed, training and test samples would be mixed; seed it, and start anew. "
                    + or_harmless("continue on the other data", found.values(), self._harmless)
                )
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


def _is_divided(old: float, new: float, growth: float) -> bool:
    """Return whether a rounded count of steps or samples becomes `new` on `growth` times as many ranks."""
    return (old - new) * (growth - 1) > 0 and math.isclose(old / growth, new, rel_tol=1 / 3)
