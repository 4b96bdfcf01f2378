"""Verify a resume: compare the parts after its first step with those of the launch that saved."""

from __future__ import annotations

import json
import secrets
from typing import NamedTuple

from hpcdist.compat.formats import refuse_newer
from hpcdist.errors import AgreedError
from hpcdist.sgd.loop.notes import Notes, diagnostic
from hpcdist.sgd.loop.resume import Resume
from hpcdist.sgd.loop.storage import RunStore
from hpcdist.util.atomic_files import write_text

FILE = "verify.json"
FORMAT = 1
CAUSES = (
    "a variable or an object that Run was not given, an attribute that a state_dict omits, a generator of the "
    "program's own, other data, a clock, and kernels that are not deterministic"
)

Digests = list[dict[str, str]]  # of each rank, by part


class _Pending(NamedTuple):
    saved_step: int
    token: str
    is_resume: bool


class Verification:
    """Records digests one step after each save, and compares them after a resume. The methods are collective."""

    def __init__(self, store: RunStore, keep: int, notes: Notes) -> None:
        self._store = store
        self._comm = store.comm
        self._file = store.directory / FILE
        self._keep = keep + 1  # the newest save may never be committed
        self._notes = notes
        self._pending: _Pending | None = None

    def follow_save(self, step: int) -> str:
        """Record the step after a save of `step`. Return the token that its checkpoint must have."""
        self._pending = _Pending(step, self._comm.bcast(secrets.token_hex(8)), is_resume=False)
        return self._pending.token

    def follow_resume(self, resume: Resume) -> None:
        """Compare the step after `resume`, or log why that is impossible."""
        if resume.is_resized:
            self._notes.say("could not verify the resume, because another number of ranks saved the checkpoint")
        else:
            self._pending = _Pending(resume.checkpoint.step, resume.shared.get("verification", ""), is_resume=True)

    def after_step(self, step: int) -> None:
        """Record or compare the digests, if they are due once `step` is complete."""
        pending = self._pending
        if pending is None or step <= pending.saved_step:
            return
        self._pending = None
        try:
            digests = self._comm.gather(self._store.digests())
        except AgreedError as error:
            self._notes.say(f"could not verify a resume, because the parts' state cannot be read after a step: {error}")
            return
        if digests and pending.is_resume:
            self._compare(step, self._read().get(pending.token), digests)
        elif digests:
            self._record(pending.token, digests)

    def _compare(self, step: int, expected: Digests | None, found: Digests) -> None:
        if expected is None:
            self._notes.say(
                "could not verify the resume, because the checkpoint has no digests; they are recorded if a launch "
                "with verify=True takes a step after the save, as it does after SIGUSR1"
            )
            return
        pairs = zip(expected, found, strict=False)
        if differing := sorted({name for old, new in pairs for name in old | new if old.get(name) != new.get(name)}):
            self._notes.warn(
                f"the resume is not exact. After step {step}, these parts differ from those of the launch that saved: "
                f"{', '.join(differing)}. The usual causes are {CAUSES}"
            )
        else:
            self._notes.say(f"verified the resume: after step {step}, all parts have the bits of the launch that saved")

    @diagnostic(f"the digests in {FILE}", dict)
    def _read(self) -> dict[str, Digests]:
        if not self._file.exists():
            return {}
        stored = json.loads(self._file.read_bytes())
        refuse_newer(stored["format"], FORMAT, str(self._file))
        return {token: [*map(dict, ranks)] for token, ranks in stored["digests"].items()}

    @diagnostic(f"a later resume, for lack of {FILE}", lambda: None)
    def _record(self, token: str, digests: Digests) -> None:
        newest = [*self._read().items(), (token, digests)][-self._keep :]
        write_text(self._file, json.dumps({"format": FORMAT, "digests": dict(newest)}))
