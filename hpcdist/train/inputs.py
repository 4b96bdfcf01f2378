"""Open the training data set on all ranks: import it if necessary, validate it, and choose its feature scaling."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from mpi4py import MPI

from hpcdist.checkpoint.layout import INPUT_SCALING
from hpcdist.data import digits, importing, scaling, teacher, text
from hpcdist.data.dataset import COLUMNS, STANDARDISED, Dataset
from hpcdist.data.from_code import CodeDataset
from hpcdist.data.scaling import Scaling
from hpcdist.doctor.mounts import mount_of
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import agree_on, on_all, on_root
from hpcdist.train.config import AUTO, MOE, Config, flag
from hpcdist.train.validate_data import validate_dataset
from hpcdist.util import interfaces
from hpcdist.util.user_code import names_code

BUILTIN_DATASETS = {"digits": digits, "teacher": teacher, "text": text}
MAX_STORED_NAMES = 50_000  # class names that a checkpoint records, so that `evaluate` can match other files to them
TOKEN_MODELS = ("characters", "transformer", MOE)  # these read a flat sample as token ids, which must not be scaled


def open_data(
    comm: MPI.Intracomm, config: Config, before: Dataset | None = None, stored: Mapping[str, Any] | None = None
) -> Dataset:
    """Open and validate the data set on every rank. Collective over `comm`.

    Args:
        comm: All ranks. Rank 0 first generates or imports the HDF5 file if necessary.
        config: The run's settings.
        before: A data set that was validated earlier. If it is the same file, it is not validated again.
        stored: The metadata of the checkpoint being resumed or evaluated, if any. Features are then scaled exactly as
            they were when that checkpoint was written.
    """
    if names_code(config.data):
        made = on_all(comm, lambda: CodeDataset(config.data, config.seed))
        agree_on(
            comm,
            {"the data set": made.form, f"the digest of {config.data} (does it seed its randomness?)": made.digest},
        )
        if stored and stored.get(INPUT_SCALING):
            raise AgreedError(f"the checkpoint's model needs scaled features, which {config.data} cannot supply")
        return made
    path = on_root(comm, lambda: _file_of(config))
    if config.back_end:
        on_all(comm, lambda: check_back_end_unused(config.back_end, {"data": path, "out": Path(config.out)}))
    data = on_all(comm, lambda: Dataset(path))
    try:
        validate_dataset(comm, data, before)
        data.scaling = on_root(comm, lambda: _scaling_for(config, data, stored))
    except AgreedError:
        data.close()
        raise
    if data.scaling:
        reason = "because their magnitude would hinder learning (--preprocess)"
        data.notes.append(f"{data.scaling}, {reason if stored is None else 'as in the checkpoint'}")
    return data


def data_facts(data: Dataset) -> dict[str, Any]:
    """Return the checkpoint metadata that describes the data set: its path, digest, classes, columns and scaling."""
    if isinstance(data, CodeDataset):
        return {"data": {"path": str(data.path), "digest": data.digest}}
    classes = {"classes": data.names or data.classes} if len(data.names) <= MAX_STORED_NAMES else {}
    features = {key: each for key, each in {COLUMNS: data.columns, STANDARDISED: data.standardised}.items() if each}
    facts = {"data": {"path": str(data.path), "digest": data.digest, **classes, **features}}
    return facts | ({INPUT_SCALING: asdict(data.scaling)} if data.scaling else {})


def _file_of(config: Config) -> Path:
    """Return the HDF5 file of the run's data set, generating or importing it on first use."""
    if config.data in BUILTIN_DATASETS:
        return BUILTIN_DATASETS[config.data].cached()
    path = Path(config.data)
    try:
        return importing.cached(path, literal=config.preprocess != AUTO) if importing.needs_import(path) else path
    except ValueError as error:
        hint = (
            " (these flags belong to hpcdist data import; run it first, and pass its output to --data)"
            if " --" in str(error)
            else ""
        )
        raise ValueError(f"{error}{hint}") from None


def _scaling_for(config: Config, data: Dataset, stored: Mapping[str, Any] | None) -> Scaling | None:
    if stored is not None:
        found = Scaling.from_json(stored.get(INPUT_SCALING))
        if found and len(found.factor) > 1 and data.sample_shape != (len(found.factor),):
            raise ValueError(
                f"the checkpoint was trained on {len(found.factor)} features, but the samples of {config.data} have "
                f"shape {list(data.sample_shape)}"
            )
        return found
    tokens = config.model in TOKEN_MODELS and len(data.sample_shape) == 1
    if config.preprocess != AUTO or config.data in BUILTIN_DATASETS or tokens:
        return None
    x = data.representative()
    may_be_tokens = names_code(config.model) and x.ndim == 2 and x.dtype.kind in "iu" and x.itemsize > 1
    return None if may_be_tokens else scaling.fit(x)


def check_back_end_unused(back_end: str, paths: dict[str, Path]) -> None:
    """Check that none of `paths` is on a network file system that is reached over the interface `back_end`.

    Raises:
        ValueError: The interface does not exist, a path uses it, or the route to a file server is unknown.
    """
    if back_end not in (names := interfaces.names()):
        raise ValueError(f"--back-end: there is no interface {back_end}; choose from {', '.join(names)}")
    for name, path in paths.items():
        server = mount_of(path).server
        if server and (way := interfaces.interface_for_host(server)) in (back_end, ""):
            how = f"over the --back-end interface {back_end}" if way else "over an unknown interface"
            raise ValueError(f"{flag(name)} {path} is mounted from {server} {how}; use a path on the front-end network")
