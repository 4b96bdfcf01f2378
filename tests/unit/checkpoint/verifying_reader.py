"""Read a checkpoint without hpcdist, as docs/checkpoint-format.md specifies. Split arrays are not supported."""

import json
import os

import h5py
import numpy as np
import xxhash


def digest(raw):
    return f"xxh3:{xxhash.xxh3_64_hexdigest(raw)}"


def read(folder):
    """Read and verify all arrays of the checkpoint in `folder`."""
    with open(f"{folder}/manifest.json", encoding="utf-8") as file:
        outer = json.load(file)
    manifest = outer["manifest"]
    if outer["format"] not in range(2, 9) or outer["digest"] != digest(json.dumps(manifest, sort_keys=True).encode()):
        raise ValueError("the manifest is damaged or has another format")
    for name, nbytes in manifest["files"].items():
        if os.path.getsize(f"{folder}/{name}") != nbytes:
            raise ValueError(f"{name} does not have {nbytes} bytes")
    return {name: read_array(folder, name, entry) for name, entry in manifest["arrays"].items()}


def read_array(folder, name, entry):
    shape = entry["shape"] or [1]
    values, end = np.empty(shape, entry["dtype"]), 0
    for piece in entry["pieces"]:
        with h5py.File(f"{folder}/{piece['file']}", "r", locking=False) as file:
            first, count = piece["at"], piece["stop"] - piece["start"]
            rows = file[name][first : first + count] if entry["shape"] else file[name][()].reshape(1)
        if piece["start"] != end or rows.dtype != values.dtype or digest(rows.tobytes()) != piece["digest"]:
            raise ValueError(f"{name} is damaged in {piece['file']}")
        end = piece["stop"]
        values[piece["start"] : end] = rows
    if end != shape[0]:
        raise ValueError(f"{name} has rows up to {end} of {shape[0]}")
    return values.reshape(entry["shape"])
