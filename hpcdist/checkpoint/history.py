"""The HISTORY file: a log of a run's restarts, used to recognize stale partner copies.

Partner copies live on nodes that a later restart may not have included. A copy is stale if a later restart resumed
from an earlier step, because the run has diverged from it. A run that starts from scratch gets a new history ID.
"""

from __future__ import annotations

import json
import uuid
from pathlib import Path
from typing import Any

from hpcdist.checkpoint.fence import Fence
from hpcdist.util.atomic_files import write_text

HISTORY = "HISTORY"


def history_of(fence: Fence, anew: bool) -> tuple[str, str]:
    """Return the directory's previous history ID (empty if it had none) and the ID to use from now on.

    Args:
        fence: The claim on the checkpoint directory.
        anew: Whether to start a new history instead of continuing the existing one.

    Raises:
        FencedOut: Another run has claimed the directory.
    """
    with fence.held():
        before = _read(fence.directory / HISTORY)
        if before and not anew:
            return before["name"], before["name"]
        name = uuid.uuid4().hex[:12]
        _write(fence.directory / HISTORY, {"name": name, "starts": []})
        return (before["name"] if before else ""), name


def note_start(fence: Fence, step: int) -> None:
    """Record in the HISTORY file, if it exists, that this launch of the run resumes from `step`.

    Raises:
        FencedOut: Another run has claimed the directory.
    """
    with fence.held():
        history = _read(fence.directory / HISTORY)
        if history:
            starts = [start for start in history["starts"] if start[0] != fence.token]
            _write(fence.directory / HISTORY, {**history, "starts": [*starts, [fence.token, step]]})


def is_stale(fence: Fence, token: str, step: int) -> bool:
    """Return whether the state that launch `token` saved at `step` is stale.

    It is stale if a later launch resumed from an earlier step, or if the HISTORY file does not list the token.
    """
    history = _read(fence.directory / HISTORY) or {"starts": []}
    tokens = [start[0] for start in history["starts"]]
    if token not in tokens:
        return True
    return any(began < step for _, began in history["starts"][tokens.index(token) + 1 :])


def _read(path: Path) -> dict[str, Any] | None:
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else None


def _write(path: Path, history: dict[str, Any]) -> None:
    write_text(path, json.dumps(history) + "\n")
