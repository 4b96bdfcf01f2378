"""Keep a launch from ending a live run with another `--out`, and from pruning another run's checkpoints."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hpcdist.checkpoint.fence import F_OFD_GETLK, INVALID_OWNER, OWNER, WHOLE_FILE, Fence, acquired, identity
from hpcdist.checkpoint.reader import DamagedCheckpoint, committed, read_manifest
from hpcdist.train.output.record import RunRecord, read_record
from hpcdist.train.resuming.situation import ResumeError
from hpcdist.train.settings.config import Config
from hpcdist.util.atomic_files import opened
from hpcdist.util.paths import GivenPath
from hpcdist.util.storage import resolved

_locked_files = ExitStack()


@contextmanager
def locking_owner_files() -> Iterator[None]:
    """Keep the OWNER file of each `RunFence` locked within the block, which shows other hosts that the run is alive."""
    try:
        yield
    finally:
        with suppress(OSError):  # another launch may have replaced the file
            _locked_files.close()


class RunFence(Fence):
    """The fence of a launch. It checks for a live run under the directory's lock, because two may start at once."""

    def __init__(self, launch: Config) -> None:
        self._launch = launch
        self.details = {"out": str(resolved(GivenPath(launch.out))), "directory": str(resolved(launch.checkpoints))}
        super().__init__(launch.checkpoints)

    def _before_signing(self) -> None:
        refuse_live_run(self._launch)
        super()._before_signing()

    def _sign(self) -> None:
        super()._sign()
        acquired(_locked_files.enter_context(opened(self.directory / OWNER, os.O_RDWR)), self.directory)


def refuse_live_run(launch: Config) -> None:
    """Raise `ResumeError` if a live run with another `--out` owns the checkpoint directory of `launch`."""
    try:
        evidence = _evidence_of_live_run(launch)
    except (OSError, *INVALID_OWNER):
        return
    if evidence:
        raise ResumeError(
            f"{launch.checkpoints} is in use by {evidence}. Give this run its own --checkpoint-dir; --resume PATH "
            "then starts it from one of those checkpoints"
        )


def _evidence_of_live_run(launch: Config) -> str:
    place = resolved(launch.checkpoints)
    with (launch.checkpoints / OWNER).open("rb") as file:
        owner = json.load(file)
        if owner.get("out") == str(resolved(GivenPath(launch.out))):
            return ""
        who = f"the run in {owner.get('out', 'another folder')} (process {owner['process']} on {owner['host']})"
        with suppress(OSError):  # the file system has only flock
            if fcntl.fcntl(file, F_OFD_GETLK, WHOLE_FILE)[:2] == WHOLE_FILE[:2]:
                return f"{who}, which holds its lock"
    # A job that waits in the queue holds no lock, and neither does one whose OWNER has no `out`.
    record = read_record(GivenPath(owner.get("out", launch.out)))
    outcome = {each.id: each.outcome for each in record.launches}.get(owner["token"]) if record else None
    if outcome == "complete" or ("out" not in owner and (outcome or not launch.checkpoint_dir)):
        return ""
    is_copy = Path(owner.get("directory", place)) != place
    is_this_job = owner["job"] != "none" and owner["job"] == identity()["job"]
    if is_copy or is_this_job or owner["process"] == os.getpid():
        return ""
    from hpcdist.checkpoint.tool.owner import owner_of  # loads psutil

    status = owner_of(place)
    return f"{who}: {status.why}" if status and status.running else ""


def saved_by_others(directory: Path, record: RunRecord) -> frozenset[Path]:
    """Return the checkpoints that no launch in `record` has saved. A derived record, without IDs, owns all."""
    own = {launch.id for launch in record.launches}
    others = set()
    for path in committed(directory):
        with suppress(DamagedCheckpoint):
            if all(own) and read_manifest(path).token not in own:
                others.add(path)
    return frozenset(others)
