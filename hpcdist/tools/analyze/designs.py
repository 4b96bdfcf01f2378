"""Recognize the preset that fits the name of a GPU in a log."""

from __future__ import annotations

import re

from hpcdist.simulate.topology import PRESETS

CARDS = ("a100-pcie", "h100-pcie", "l40s")  # their hosts differ widely, so no NICs are assumed for them
SMALL_BOARDS = {"a100": "a100-4", "h100": "h100-4"}  # the same GPUs, four to a board without NVSwitch
_MODEL = re.compile(rf"\b({'|'.join(name for name in PRESETS if name != 'cpu' and '-' not in name)})\b", re.IGNORECASE)
_AMD = re.compile(r"\b(AMD|Instinct|Radeon|MI\d{2,3}\w?)\b")


def preset_of(device: str) -> str:
    """Return the preset for hosts with the GPU that a log calls `device`, or "" if there is none."""
    names = {_preset_of_one(name) for name in device.split(" and ")}
    return names.pop() if len(names) == 1 else ""


def _preset_of_one(device: str) -> str:
    model = _MODEL.search(device)
    if not model or re.search(r"\bNVL\b", device):  # NVL cards may have bridges between any number of them
        return ""
    name = model[1].lower() + "-pcie" * ("pcie" in device.lower())
    return name if name in PRESETS else ""


def is_amd(device: str) -> bool:
    """Return whether `device` names a GPU of AMD."""
    return bool(_AMD.search(device))


def fits(device: str, topology: str, gpu: str) -> bool:
    """Return whether hosts with `device` can be those of a preset or a file, whose type of GPU is `gpu`."""
    own = preset_of(device)
    if topology not in PRESETS:
        return not (own and gpu) or PRESETS[own].get("gpu") == gpu
    if own:
        return topology in (own, SMALL_BOARDS.get(own))
    return not is_amd(device) or topology == "mi300x"
