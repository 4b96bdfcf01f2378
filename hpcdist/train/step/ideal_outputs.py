"""Outputs that are certainly better than a model's, to find out which way the user's metric points."""

from __future__ import annotations

from typing import Any

import numpy as np


def ideal_outputs(outputs: Any, targets: Any) -> np.ndarray | None:
    """Return a batch's outputs as a perfect model would give them, or None if their meaning is unknown.

    For classes, each sample's highest score changes places with that of its class, so probabilities stay probabilities.
    """
    if not (isinstance(outputs, np.ndarray) and isinstance(targets, np.ndarray)):
        return None
    if targets.dtype.kind == "f" and targets.size == outputs.size:
        return targets.reshape(outputs.shape).astype(outputs.dtype)
    are_classes = targets.dtype.kind in "iu" and outputs.ndim == 2 and targets.shape == outputs.shape[:1]
    if not are_classes or not np.isin(targets, range(outputs.shape[1])).all():
        return None
    rows = np.arange(len(targets))
    ideal = outputs.copy()
    ideal[rows, outputs.argmax(1)] = outputs[rows, targets]
    ideal[rows, targets] = outputs.max(1)
    return ideal
