"""Export arrays of a checkpoint to one standalone HDF5, NumPy, PyTorch or safetensors file."""

from __future__ import annotations

import errno
import importlib
import re
import zipfile
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint import hdf5
from hpcdist.checkpoint.extra_state import EXTRA_STATE, decode, tensor_in, unsaved_warnings
from hpcdist.checkpoint.layout import FILL, LOOP, MASK, STATE_DICT, TORCH_DTYPES, rows
from hpcdist.checkpoint.nested import children_of
from hpcdist.checkpoint.reader import Checkpoint, PieceReader
from hpcdist.checkpoint.state_dicts import OUTLINE, plain_values, top_nodes, true_dtypes, with_arrays_inside
from hpcdist.checkpoint.tool import companion
from hpcdist.checkpoint.tool.rows import entry_nbytes, placeholder_array, read_rows
from hpcdist.util.atomic_files import replacing
from hpcdist.util.display import Advance

SAFETENSORS = ".safetensors"
PROGRAMS_OWN = "/"  # a pattern for all arrays but those that hpcdist adds
INTERNAL = re.compile(r"(^|/)__(outline|step|variables|rank-\d+)__(/|$)")
RESERVED = "__metadata__"  # the key of a safetensors header that is not an array


class LazyArrays(Mapping[str, NDArray]):
    """A lazy mapping of selected checkpoint arrays. Each access reads and verifies the array; nothing is cached.

    Attributes:
        extra_state: Encoded values that an export writes together with the arrays, by their keys in the state dict.
        own: The arrays of another rank than 0, which replace the stored ones of the same names.
        widened: The dtypes that the arrays are to be converted from, to float32, by their keys.
        viewed_dtypes: The true dtypes of arrays that a training checkpoint stores as unsigned integers.
    """

    def __init__(
        self, contents: PieceReader, names: list[str], advance: Advance, keys: Mapping[str, str] | None = None
    ) -> None:
        self._contents, self._advance = contents, advance
        self._names = keys or {name: name for name in names}
        self.extra_state: dict[str, Any] = {}
        self.own: Mapping[str, NDArray] = {}
        self.viewed_dtypes: dict[str, str] = {}
        self.widened: dict[str, str] = {}

    def __getitem__(self, key: str) -> NDArray:
        values = self._read(self._names[key])
        self._advance(values.nbytes)
        return self._widen(key, values)

    def _widen(self, key: str, values: NDArray) -> NDArray:
        if key not in self.widened:
            return values
        native = values.astype(values.dtype.newbyteorder("="), copy=False)
        return native.view(getattr(ml_dtypes, self.widened[key])).astype(np.float32)

    def _read(self, name: str) -> NDArray:
        entry = self._contents.entries[name]
        return self.own[name] if name in self.own else read_rows(self._contents, name, 0, rows(entry))

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def stand_ins(self) -> dict[str, NDArray]:
        """Return a placeholder for each selected array, with its shape and dtype but no data."""
        stored = {key: placeholder_array(self._contents.entries[name]) for key, name in self._names.items()}
        return stored | {key: np.broadcast_to(np.float32(0), stored[key].shape) for key in self.widened}

    def torch_dtypes(self) -> dict[str, str]:
        """Return the dtype of each array that was a PyTorch tensor. HDF5 holds bfloat16 as uint16, for example."""
        stored = true_dtypes(self._read(OUTLINE)) if OUTLINE in self._contents.entries else {}
        stored |= self.viewed_dtypes
        return {key: stored[name] for key, name in self._names.items() if name in stored}


def matching(checkpoint: Checkpoint, pattern: str) -> list[str]:
    """Return the names of the checkpoint's arrays that match a shell pattern, in which `*` also matches slashes.

    If none matches, the pattern is tried as a group name: "optimizer" selects "optimizer/*".

    Raises:
        ValueError: No array matches.
    """
    names = list(checkpoint.manifest.arrays)
    if pattern == PROGRAMS_OWN:
        return [name for name in names if not INTERNAL.search(name)]
    found = [name for name in names if fnmatchcase(name, pattern)]
    found = found or [name for name in names if fnmatchcase(name, f"{pattern}/*")]
    if not found:
        raise ValueError(f"no array of {checkpoint.path} matches --only {pattern!r}; available: {', '.join(names)}")
    masks = (name + end for name in found for end in (MASK, FILL) if name + end in checkpoint.manifest.arrays)
    return [*dict.fromkeys([*found, *masks])]


def default_pattern(checkpoint: Checkpoint) -> str | None:
    """Return the arrays that an export takes without `--only`: the model, or else all. None stands for a trainer's."""
    names = checkpoint.manifest.arrays
    record = checkpoint.metadata.get(LOOP, {})
    has_parameters = any(name.startswith("parameters") for name in names)
    if STATE_DICT in checkpoint.metadata or (has_parameters and not record.get("model")):
        return None
    model = record.get("model") or "model"
    return model if any(name.startswith(f"{model}/") for name in names) else PROGRAMS_OWN


def other_groups(checkpoint: Checkpoint, group: str | None) -> list[str]:
    """Return the top-level groups of a checkpoint besides `group`, if that is one."""
    groups = {name.partition("/")[0] for name in matching(checkpoint, PROGRAMS_OWN)}
    return sorted(groups - {group}) if group in groups else []


def values_beside(checkpoint: Checkpoint, group: str | None, own: Mapping[str, NDArray]) -> dict[str, Any]:
    """Return the plain values of a nested state, by path, that belong to the result of `default_pattern`."""
    if group is None or OUTLINE not in checkpoint.manifest.arrays:
        return {}
    with PieceReader(checkpoint) as contents:
        arrays = LazyArrays(contents, [OUTLINE], advance=lambda nbytes: None)
        arrays.own = own
        nodes = top_nodes(arrays[OUTLINE])
    if LOOP in checkpoint.metadata:
        nodes.pop("values", None)
    start = "" if group == PROGRAMS_OWN else f"{group}/"
    return {path: value for path, value in plain_values(nodes) if path.startswith(start) and not INTERNAL.search(path)}


def nbytes_of(checkpoint: Checkpoint, names: list[str]) -> int:
    """Return the total size in bytes of the named arrays."""
    return sum(entry_nbytes(checkpoint.manifest.arrays[name]) for name in names)


def state_dict_keys(checkpoint: Checkpoint, pattern: str | None, suffix: str) -> dict[str, str] | None:
    """Return the array for each key of the PyTorch state dict that an export should write, if it should write one.

    That is the module of a training checkpoint, or one group, such as "model", of a nested state.
    """
    if suffix not in (".pt", SAFETENSORS):
        return None
    if pattern is None:
        return checkpoint.metadata.get(STATE_DICT)
    names, group = checkpoint.manifest.arrays, f"{pattern}/"
    return {name.removeprefix(group): name for name in names if name.startswith(group) and OUTLINE in names} or None


def export(
    checkpoint: Checkpoint,
    names: list[str],
    file: Path,
    advance: Advance,
    keys: Mapping[str, str] | None = None,
    own: Mapping[str, NDArray] | None = None,
    values: Mapping[str, Any] | None = None,
) -> list[str]:
    """Write the named arrays to `file` atomically and durably, in the format that its extension selects.

    `keys`, if given, maps the names in the file to the names in the checkpoint. What a trained model needs besides
    its arrays is written next to `file`; see `companion`. `own` comes from `as_on_rank`, and `values` from
    `values_beside`.

    Returns:
        Lines that tell the user what else the model's predictions need.

    Raises:
        ValueError: The format cannot hold one of the names.
        DamagedCheckpoint: One of the arrays is damaged. `file` is unchanged.
        OSError: The file cannot be written.
    """
    if file.suffix == SAFETENSORS and RESERVED in (keys or names):
        raise ValueError(f"safetensors reserves the name {RESERVED}; use another format, or leave it out with --only")
    is_module = bool(keys) and keys == checkpoint.metadata.get(STATE_DICT)
    extra = checkpoint.metadata.get(EXTRA_STATE, {}) if is_module else {}
    if keys and not is_module:
        extra = _extra_state_of_group(checkpoint, keys, own or {})
        keys = {key: name for key, name in keys.items() if key.partition("/")[0] not in extra}
        names = [*keys.values()]
    included = {key: each for key, each in extra.items() if file.suffix != SAFETENSORS or tensor_in(each)}
    needed = companion.contents(checkpoint, names, included)
    if excluded := {key: each for key, each in extra.items() if key not in included}:
        needed[EXTRA_STATE] = excluded
    if values:
        needed["values"] = values
    with PieceReader(checkpoint) as contents, replacing(file) as draft:
        arrays = LazyArrays(contents, names, advance, keys)
        arrays.own = own or {}
        arrays.extra_state = included
        arrays.viewed_dtypes = checkpoint.metadata.get(TORCH_DTYPES, {})
        if file.suffix in (".h5", ".npz") and OUTLINE not in names:  # neither format has bfloat16 or 8-bit floats
            kinds = arrays.torch_dtypes().items()
            arrays.widened = {key: kind for key, kind in kinds if "float" in kind and hasattr(ml_dtypes, kind)}
        try:
            WRITERS[file.suffix](draft, arrays)
        except OSError as error:
            error.filename = error.filename or str(file)  # Python omits the file name when the disk is full
            raise
        companion.write(file, checkpoint.step, needed)
    notes = [*companion.notes(file, needed), *unsaved_warnings(checkpoint.metadata)]
    if not is_module and (missing := companion.left_out(checkpoint, names)):
        listed = ", ".join(missing[:3]) + (f" and {len(missing) - 3} more" if missing[3:] else "")
        notes.append(f"{file} lacks {listed}, which the predictions also need; leave out --only")
    return notes


def _extra_state_of_group(
    checkpoint: Checkpoint, keys: Mapping[str, str], own: Mapping[str, NDArray]
) -> dict[str, Any]:
    """Return the encoded extra state of the module in a nested state, unless it is an array itself.

    `keys` comes from `state_dict_keys`.
    """
    first_key, first_name = next(iter(keys.items()))
    group = first_name.removesuffix(f"/{first_key}")
    with PieceReader(checkpoint) as contents:
        arrays = LazyArrays(contents, [*contents.entries], advance=lambda nbytes: None)
        arrays.own = own
        nodes = top_nodes(arrays[OUTLINE])
        for level in group.split("/"):
            nodes = children_of({str(key): node for key, node in nodes.items()}.get(level)) or {}
        return {
            key: with_arrays_inside(node, arrays)
            for key, node in nodes.items()
            if str(key).rpartition(".")[2] == "_extra_state" and key not in keys and "per_rank" not in node
        }


def _write_hdf5(draft: Path, arrays: LazyArrays) -> None:
    """Write an HDF5 file, holding one array in memory at a time."""
    hdf5.write(draft, hdf5.lay_out(arrays.stand_ins()), arrays)


def _write_npz(draft: Path, arrays: LazyArrays) -> None:
    """Write an .npz file, holding one array in memory at a time.

    `numpy.savez` is not used, because it needs all arrays at once and rejects an array named "file".
    """
    with zipfile.ZipFile(draft, "x") as archive:
        for name, values in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, values, allow_pickle=False)


def _write_torch(draft: Path, arrays: LazyArrays) -> None:
    """Write a dictionary of tensors for `load_state_dict`. All arrays are in memory at once."""
    torch = importlib.import_module("torch")
    tensors = {name: torch.from_numpy(values) for name, values in _in_native_order(arrays).items()}
    tensors |= {name: tensors[name].view(getattr(torch, dtype)) for name, dtype in arrays.torch_dtypes().items()}
    try:
        torch.save(tensors | {key: decode(each) for key, each in arrays.extra_state.items()}, draft)
    except RuntimeError as error:  # torch reports a full disk as a RuntimeError
        raise OSError(errno.EIO, f"torch could not write the file: {error}") from error


def _write_safetensors(draft: Path, arrays: LazyArrays) -> None:
    """Write a safetensors file that PyTorch and Transformers load. All arrays are in memory at once."""
    from safetensors import SafetensorError
    from safetensors.numpy import save_file

    values, kinds = _in_native_order(arrays), arrays.torch_dtypes()
    for key, each in arrays.extra_state.items():
        if tensor := tensor_in(each):
            values[key], kinds[key] = tensor
    values |= {name: values[name].view(getattr(ml_dtypes, kind, kind)) for name, kind in kinds.items()}
    draft.touch()
    mode = draft.stat().st_mode  # follows the umask, whereas safetensors 0.8 replaces the file by a private one
    try:
        save_file(values, draft, {"format": "pt"})
    except SafetensorError as error:
        raise OSError(errno.EIO, f"safetensors could not write the file: {error}") from error
    if draft.stat().st_mode != mode:
        draft.chmod(mode)


def _in_native_order(arrays: LazyArrays) -> dict[str, NDArray]:
    return {name: values.astype(values.dtype.newbyteorder("="), copy=False) for name, values in arrays.items()}


def torch_missing() -> str | None:
    """Return an error message if PyTorch, which .pt files need, cannot be imported. Otherwise return None."""
    try:
        importlib.import_module("torch")
    except ImportError as error:
        return f"writing .pt needs torch, which cannot be imported here ({error}); install it, or write .h5 or .npz"
    return None


WRITERS: dict[str, Callable[[Path, LazyArrays], None]] = {
    ".h5": _write_hdf5,
    ".npz": _write_npz,
    ".pt": _write_torch,
    SAFETENSORS: _write_safetensors,
}
