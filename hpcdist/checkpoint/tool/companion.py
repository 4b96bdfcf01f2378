"""The JSON file next to an export, with what the exported arrays lack to reproduce the run's predictions.

It is a file of its own because further arrays would break `load_state_dict`, and two formats have no metadata.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from hpcdist.checkpoint.extra_state import EXTRA_STATE
from hpcdist.checkpoint.layout import INPUT_SCALING, TARGET_SCALING
from hpcdist.checkpoint.reader import Checkpoint
from hpcdist.util import typed_json
from hpcdist.util.atomic_files import write_text

MARK, FORMAT = "hpcdist_export", 1  # the file's first key, and its value
MODEL_GROUPS = ("parameters", "buffers")

# How to use each entry, in the order in which a prediction needs them.
ADVICE = {
    "columns": "the names of the features, in the order in which the model takes them",
    "encoding": "how the columns of the table become features; see docs/formats.md#the-stored-encoding",
    "standardised": "the features were standardised by hpcdist data import --standardise; do the same first",
    INPUT_SCALING: "the model needs scaled features; give it (x - offset) * factor",
    TARGET_SCALING: "the model predicts scaled targets; the prediction is output / factor + offset",
    "classes": "output i is the score of classes[i]",
    "values": "the numbers and texts that were saved with the arrays, by their paths",
    EXTRA_STATE: "further entries of the state dict; restore each with hpcdist.checkpoint.extra_state.decode",
}


def path_of(file: Path) -> Path:
    """Return the path of the JSON file that goes with the export `file`."""
    return file.with_name(f"{file.name}.json")


def contents(checkpoint: Checkpoint, names: Collection[str], included: Collection[str]) -> dict[str, Any]:
    """Return what the arrays `names` need besides themselves, or nothing if they are not part of a trained model.

    `included` are the keys of the extra state that the export itself holds.
    """
    metadata = checkpoint.metadata
    if not any(map(_is_of_model, names)) or not isinstance(metadata.get("data"), dict):
        return {}
    extra = {key: each for key, each in metadata.get(EXTRA_STATE, {}).items() if key not in included}
    known = {**metadata["data"], **metadata, EXTRA_STATE: extra, "values": None}
    classes = known.get("classes")
    if not isinstance(classes, list) or classes == [*map(str, range(len(classes)))]:  # output i is class i
        known["classes"] = None
    return {key: known[key] for key in ADVICE if known.get(key)}


def write(file: Path, step: int, entries: Mapping[str, Any]) -> None:
    """Write `entries` next to the export `file`. If there are none, remove what an earlier export has left there."""
    path = path_of(file)
    if entries:
        write_text(path, typed_json.lines({MARK: FORMAT, "step": step, **entries}, 2))
    elif path.is_file() and path.read_bytes().lstrip(b"{ \n").startswith(f'"{MARK}"'.encode()):
        path.unlink()


def notes(file: Path, entries: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines that tell the user how to apply `entries`."""
    if entries:
        yield f"{path_of(file)} has what the predictions also need:"
    yield from (f"  {key}: {ADVICE[key]}" for key in entries)


def left_out(checkpoint: Checkpoint, names: Collection[str]) -> list[str]:
    """Return the model's buffers and frozen parameters that an export of some of its arrays, `names`, lacks."""
    exported = set(names)
    missing = [name for name in checkpoint.manifest.arrays if name.startswith("buffers/") and name not in exported]
    return missing if any(map(_is_of_model, names)) else []


def _is_of_model(name: str) -> bool:
    return name.partition("/")[0] in MODEL_GROUPS
