"""The state of one rank in a checkpoint of `hpcdist.Run`, which stores rank 0's and each other rank's differences."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import replace

import msgspec
from numpy.typing import NDArray

from hpcdist.checkpoint.layout import LOOP, ArrayEntry, rows
from hpcdist.checkpoint.nested import decode
from hpcdist.checkpoint.reader import Checkpoint, PieceReader
from hpcdist.checkpoint.state_dicts import OUTLINE
from hpcdist.checkpoint.tool.rows import read_rows
from hpcdist.util.sizes import abridged

PACKED = "__packed__"  # the dataset with a rank's small arrays
# Any rank's values of these will do: hpcdist's own arrays, `run.values`, and BatchNorm's statistics.
NOT_WEIGHTS = re.compile(r"^(__|values/)|(^|[/._])((running|moving)_(mean|var)|batch_stats/|num_batches_tracked)")


def differing(checkpoint: Checkpoint, names: Iterable[str]) -> list[str]:
    """Return those of the arrays `names` that are rank 0's, and that another rank has different or lacks."""
    listed = {*checkpoint.metadata.get(LOOP, {}).get("differing", ())} - {OUTLINE}
    return [name for name in names if name in listed]


def refuse_own_weights(checkpoint: Checkpoint, names: Iterable[str]) -> None:
    """Raise ValueError if the ranks have different weights among the arrays `names`."""
    if weights := [name for name in differing(checkpoint, names) if not NOT_WEIGHTS.search(name)]:
        raise ValueError(f"the ranks differ in {abridged(weights)}; choose one rank's values, as with --rank 0")


def as_on_rank(checkpoint: Checkpoint, rank: int) -> tuple[Checkpoint, dict[str, NDArray]]:
    """Return a checkpoint that lists the arrays of `rank`, and those of them that differ from rank 0's."""
    if rank >= (count := len(checkpoint.metadata.get(LOOP, {}).get("ranks", ()))):
        raise ValueError(f"--rank needs a checkpoint of hpcdist.Run with more than {rank} ranks, but it has {count}")
    prefix = f"__rank-{rank:05d}__/"
    entries = checkpoint.manifest.arrays
    with PieceReader(checkpoint) as contents:
        names = [name for name in entries if name.startswith(prefix)]
        own = {name.removeprefix(prefix): read_rows(contents, name, 0, rows(entries[name])) for name in names}
    own |= decode(json.loads(own.pop(PACKED).tobytes())) if own else {}
    if OUTLINE in own:  # a stage of a pipeline lacks arrays of rank 0
        present = set()
        json.loads(own[OUTLINE].tobytes(), object_hook=lambda node: present.add(str(node.get("array"))))
        lacking = {*differing(checkpoint, entries)} - present
        entries = {name: entry for name, entry in entries.items() if name not in lacking}
    entries = entries | {name: ArrayEntry(array.shape, array.dtype.str, ()) for name, array in own.items()}
    return replace(checkpoint, manifest=msgspec.structs.replace(checkpoint.manifest, arrays=entries)), own
