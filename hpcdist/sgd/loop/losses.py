"""What a resume would lose: warn of it at a save, note it in the checkpoint, and refuse to resume with it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from types import CodeType
from typing import Any

from mpi4py import MPI

from hpcdist.checkpoint.nested import items_of
from hpcdist.sgd.loop.batches import fingerprint
from hpcdist.sgd.loop.frames import holders_of, loop_frame, reassigned
from hpcdist.sgd.loop.kept import VariableKey, pasted_lines, place_of, remedy, with_state
from hpcdist.sgd.loop.notes import ANYWAY, Problems, RunNotes, diagnostic, or_harmless
from hpcdist.sgd.loop.parts import Part
from hpcdist.sgd.loop.resume import Resume
from hpcdist.sgd.loop.variables import Changes, Variables

CONSEQUENCE = "would be reset, and can reach a branch, a part, a written file or a final score"
RESET = "let a resume reset {} instead"
VALUES = "differing values"
VARIABLES = "differing variables"

_digest = diagnostic("a value", str)(fingerprint)


class Losses:
    """The findings of all ranks and all launches. The methods are collective, unless they say otherwise.

    Args:
        comm: The ranks of the run.
        variables: This rank's variables.
        notes: The run's messages.
        harmless: See `Run`.
        record: This rank's metadata in the restored checkpoint, if there is one.
        stored: Its kept variables.

    Attributes:
        problems: The reasons, other than variables, for which a resume is refused.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        variables: Variables,
        notes: RunNotes,
        harmless: Collection[str],
        record: Mapping[str, Any],
        stored: dict[str, Any],
    ) -> None:
        self._comm = comm
        self._variables = variables
        self._notes = notes
        self._harmless = harmless
        self._stored = stored
        self._blocking = {VariableKey(*key): place for *key, place in record.get("blocking", ())}
        self._after_loop = record.get("blocking after the loop", ())
        self._unbound = {*record.get("unbound", ())}
        self._unsaved = [name for name in record.get("unsaved", ()) if not variables.is_harmless(name)]
        self._has_verdicts = "blocking" in record
        self._asked: set[VariableKey] = set()
        self._were_differing = {(kind, name) for kind in (VALUES, VARIABLES) for name in record.get(kind, ())}
        self._first_values: dict[str, str] = {}  # digests, from the beginning of the loop
        self._holders: dict[str, int] = {}
        self._held: dict[int, str] = {}
        self._code: CodeType | None = None
        self.problems: Problems = dict(record.get("problems", {}))

    def restored(self, name: str, initial: Any, is_inner: bool) -> Any:
        """See `Run`. This does not communicate."""
        key = VariableKey(loop_frame().f_code.co_name, name, is_inner)
        self._variables.kept.add(key)
        if name in self._unsaved and str(key) not in self._stored:
            self._notes.warn(f"the stopped run had changed {name}, but its checkpoint lacks it, so it starts anew")
        if (stored := self._stored.get(str(key))) != {}:  # which stands for a value that could not be saved
            self._asked.add(key)
        return with_state(name, initial, stored) if stored else initial

    def move_into(self, values: dict[str, Any]) -> None:
        """Give each new entry of `Run.values` the value of the variable that it replaces. This does not communicate."""
        for key in self._blocking:
            if key.name in values and (stored := self._stored.get(str(key))):
                values[key.name] = stored["value"]
                self._asked.add(key)

    def lost_variables(self, is_inner: bool, skips_loop: bool = False) -> str:
        """Return why the loop cannot resume without certain variables, or nothing if it can."""
        variables = self._variables
        if self._unsaved and not (self._has_verdicts or is_inner or skips_loop):
            self._notes.warn(f"the checkpoint lacks these variables, so they start anew: {', '.join(self._unsaved)}")
        listed = {key: place for key, place in self._blocking.items() if not variables.is_harmless(key.name)}
        due = [key for key in listed if key.is_inner == is_inner and (not skips_loop or key.name in self._after_loop)]
        variables.kept.update(due)
        unsaveable = {key for key in listed if self._stored.get(str(key)) == {}}
        intact = {key for key in due if variables.has_value(key, self._stored.get(str(key)))}
        by_rank = self._comm.allgather((self._asked, unsaveable, unsaveable | intact))
        asked, unsaveables, intacts = zip(*by_rank, strict=True)
        unsaveable = set.intersection(*unsaveables)
        unasked = [key for key in due if not any(key in each for each in asked)]
        if set(unasked) <= set.intersection(*intacts) - unsaveable:
            return ""
        frame = loop_frame()
        lost = dict.fromkeys(unasked, place_of(frame.f_code, frame.f_lineno))
        if not is_inner:  # so that one edit is enough
            for key, place in listed.items():
                outer_lines = sum(each.name == key.name for each in self._asked)
                if key.is_inner and pasted_lines(key.name, place, frame.f_code) <= outer_lines:
                    lost[key] = place
        names = [*dict.fromkeys(key.name for key in lost)]
        advice = remedy(lost, self._unbound, unsaveable & lost.keys())
        advice += or_harmless(RESET.format(", ".join(names)), names, self._harmless)
        return f"the checkpoint is intact, but {', '.join(names)} {CONSEQUENCE}. {advice}"

    def recomputed_variables(self, digests: Mapping[str, str]) -> str:
        """Return why the code above the inner loop has not repeated the stopped run's values, or nothing if it has."""
        found = self._variables.computed_otherwise(digests) if digests else {}
        by_rank = self._comm.allgather({key: place for key, place in found.items() if key not in self._asked})
        places = {key: place for each in by_rank for key, place in each.items()}
        if not places:
            return ""
        names = sorted({key.name for key in places})
        return (
            f"the checkpoint is intact, but the top of the epoch has computed {', '.join(names)} again, from the state "
            f"in mid-epoch, and the other value can reach a branch, a part or a written model. {remedy(places, ())}"
            + or_harmless("continue with the other value", names, self._harmless)
        )

    def end_resume(self) -> None:
        """Let go of the stored variables. This does not communicate."""
        self._stored.clear()
        self._unsaved.clear()

    def watch_parts(self, parts: Mapping[str, Part]) -> None:
        """Note the loop's variables that refer to a plain part or its entries. This does not communicate."""
        plain = {name: part.given for name, part in parts.items() if part.is_plain and name != "values"}
        self._held = {
            id(each): name for name in plain for each in (plain[name], *(items_of(plain[name]) or {}).values())
        }
        self._first_values = {name: _digest(value) for name, value in parts["values"].given.items()}
        self._code = loop_frame().f_code
        self._holders = holders_of(self._held)

    def reassigned(self) -> dict[str, str]:
        """Return such a variable that has got another object, by part. This does not communicate."""
        names = reassigned(self._code, self._holders) if self._code and self._holders else []
        return {self._held[self._holders[name]]: name for name in names}

    def record(self, changes: Changes, problems: Problems, in_epoch: bool, is_final: bool) -> dict[str, Any]:
        """Warn of the new findings of any rank, and return the metadata for a save."""
        variables = self._variables
        problems = {text: name for text, name in problems.items() if name not in self._harmless}
        after_loop = variables.needed_after_loop({*changes.blocking, *variables.kept}) if is_final else []
        by_rank = self._comm.allgather((changes, problems, after_loop))
        names = [*dict.fromkeys(name for each, _, _ in by_rank for name in each.names)]
        blocking = {key: place for each, _, _ in by_rank for key, place in each.blocking.items()}
        variables.kept |= blocking.keys()
        self._unbound.update(*(each.unbound for each, _, _ in by_rank))
        unasked = {key: place for key, place in blocking.items() if key not in self._asked}
        new = [name for name in names if name not in variables.named and all(key.name != name for key in self._asked)]
        blockers = sorted({key.name for key in unasked} - {key.name for key in self._blocking})
        if blockers:
            self._warn(new or blockers, unasked, variables.unsaveable(unasked.keys() & changes.blocking))
        elif new := [name for name in new if all(key.name != name for key in unasked)]:
            self._warn(new, {})
        variables.named += [name for name in names if name not in variables.named]
        # A restored variable may not change again in this launch, and still differs from its initial value.
        blocking = {key: place for key, place in self._blocking.items() if key in variables.kept} | blocking
        self._blocking = blocking
        blocking = {key: place for key, place in blocking.items() if in_epoch or not key.is_inner}
        for text, name in (item for _, each, _ in by_rank for item in each.items()):
            self._notes.warn(f"a resume will be refused: {text}. {or_harmless(ANYWAY, [name], self._harmless)}")
            self.problems[text] = name
        record: dict[str, Any] = {"problems": self.problems} if self.problems else {}
        record["blocking"] = [[*key, place] for key, place in blocking.items()]
        if blocking:
            record["unbound"] = sorted(self._unbound)
            record["blocking after the loop"] = sorted({key.name for _, _, each in by_rank for key in each})
        return record

    def differing(
        self, values: Mapping[str, Any], kept: Mapping[str, Any], changed: Collection[str]
    ) -> dict[str, list[str]]:
        """Return rank 0's metadata on the `values` and the `kept` variables of which each rank has its own.

        That excludes what only rank 0 changes, such as a best score. `changed` names this rank's changed variables.
        """
        digests = {(VALUES, name): _digest(value) for name, value in values.items() if isinstance(name, str)}
        moved = {key for key, digest in digests.items() if digest != self._first_values.get(key[1])}
        digests |= {(VARIABLES, key.name): _digest(kept.get(str(key))) for key in self._blocking}
        moved.update((VARIABLES, name) for name in changed)
        others = (self._comm.gather((digests, moved)) or [])[1:]
        record: dict[str, list[str]] = {}
        for key in digests:
            is_from_start = not self._has_verdicts and key not in moved
            is_own = is_from_start or key in self._were_differing or any(key in each for _, each in others)
            if is_own and any(each.get(key) != digests[key] for each, _ in others):
                record.setdefault(key[0], []).append(key[1])
        return record

    def values_of_rank_0(self, resume: Resume, saved: Iterable[object], skips_loop: bool) -> Problems:
        """Return the `differing` values that can change a result on another number of ranks. This is local."""
        names = self._variables.deciding_values(resume.own.get(VALUES, ()), saved, skips_loop)
        labels = {name: f"run.values[{name!r}]" for name in names}
        labels |= {name: name for name in resume.own.get(VARIABLES, ()) if name in self._after_loop or not skips_loop}
        ranks = len(resume.shared["ranks"])
        loss = f"differed between the ranks, and all would decide or train with that of rank 0; resume on {ranks} ranks"
        return {f"{label} {loss}": name for name, label in labels.items()}

    def _warn(self, names: list[str], blocking: dict[VariableKey, str], unsaveable: Iterable[VariableKey] = ()) -> None:
        blockers = [*dict.fromkeys(key.name for key in blocking)]
        verdict = f"A resume will be refused, because {', '.join(blockers)} {CONSEQUENCE}. "
        verdict += remedy(blocking, self._unbound, unsaveable)
        purpose = RESET.format(", ".join(blockers)) if blocking else "let them start anew without this warning"
        self._notes.warn(
            f"the loop changes variables that are not saved, so a resume resets them: {', '.join(names)}. "
            + (verdict if blocking else "They will not stop a resume; to keep them, use run.values. ")
            + or_harmless(purpose, blockers or names, self._harmless)
        )
