"""Resume a model in which other parameters are frozen than in its checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from hpcdist.checkpoint import Checkpoint
from hpcdist.models.model import Model
from hpcdist.sgd.gradients import CODEC
from hpcdist.sgd.weights import PARAMETERS
from hpcdist.train.saving.migration import current_name
from hpcdist.train.saving.state import BUFFERS

T = TypeVar("T")

LISTED = 4  # the most parameters that a note names


class FreezingChange:
    """The parameters that only one of a model and its checkpoint trains. It is false if there are none.

    Attributes:
        unfrozen: Those that only the model trains.
        frozen: Those that only the checkpoint has trained.
    """

    def __init__(self, model: Model, saved: object) -> None:
        stored = {*map(current_name, saved.manifest.arrays)} if isinstance(saved, Checkpoint) else set()
        self.unfrozen = [name for name in model.shapes if BUFFERS + name in stored]
        self.frozen = [name for name in model.frozen if PARAMETERS + name in stored]
        self._changed = {*self.unfrozen, *self.frozen}
        self._stored_names = {PARAMETERS + name: BUFFERS + name for name in self.unfrozen}
        self._stored_names |= {BUFFERS + name: PARAMETERS + name for name in self.frozen}

    def __bool__(self) -> bool:
        return bool(self._changed)

    def carried_over(self, entries: Mapping[str, T]) -> dict[str, T]:
        """Return those entries of the model or the checkpoint that both have, under their names in the checkpoint."""
        return {self._stored_names.get(name, name): entry for name, entry in entries.items() if self._lasts(name)}

    def _lasts(self, name: str) -> bool:
        if name.startswith(CODEC):  # it is laid out like the whole gradient
            return not self
        kind, *parts = name.split("/", 2)
        return not (kind == "optimizer" and len(parts) == 2 and parts[1] in self._changed)

    def notes(self, resets_codec: bool = False) -> list[str]:
        """Return the messages for the user."""
        notes = []
        if self.unfrozen:
            notes.append(f"unfrozen since the checkpoint, with fresh optimizer state: {_listed(self.unfrozen)}")
        if self.frozen:
            notes.append(f"frozen since the checkpoint, at the trained values: {_listed(self.frozen)}")
        if self and resets_codec:
            notes.append("the state of --codec starts afresh, because other parameters are trained")
        return notes


def _listed(names: list[str]) -> str:
    return ", ".join(names[:LISTED]) + (f" and {len(names) - LISTED} more" if len(names) > LISTED else "")
