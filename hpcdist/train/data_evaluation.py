"""Open the data set on which `hpcdist evaluate` scores a checkpoint, and check that it has no training samples."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from hpcdist.data import migration, validation_cache
from hpcdist.data.conventions import UNKNOWN_SPLIT
from hpcdist.data.dataset import Dataset
from hpcdist.data.files import needs_import
from hpcdist.data.foreign_hdf5 import is_foreign_hdf5
from hpcdist.data.header import DATASETS, ORIGIN, STANDARDISED
from hpcdist.data.labels import REGRESSION
from hpcdist.data.matching import (
    ENCODING,
    has_stand_in_test_set,
    overlap_warnings,
    scale_warnings,
)
from hpcdist.data.sample_source import DataError, SampleSource
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.train.data_code import open_code
from hpcdist.train.data_import import (
    BUILTIN_DATASETS,
    as_trained,
    check_encoding,
    detection,
    file_of,
    for_other_table,
    is_table,
    training_table,
)
from hpcdist.train.inputs import TOKEN_MODELS, closed_on_error, match_checkpoint, open_data, open_dataset
from hpcdist.train.saving.migration import scores_with_warning
from hpcdist.train.saving.state import STABLE_DIGESTS
from hpcdist.train.settings.config import AUTO, Config
from hpcdist.util import typed_json
from hpcdist.util.caches import user_cache
from hpcdist.util.notes import as_note
from hpcdist.util.paths import GivenPath
from hpcdist.util.storage import exists, resolved
from hpcdist.util.text_files import UTF_8, codec_name, printable
from hpcdist.util.user_code import names_code

if TYPE_CHECKING:
    from hpcdist.data.from_code import CodeDataset
    from hpcdist.data.tables.table_options import TableOptions

UNCHECKED = "warning: {} was not checked for training samples, because only files can be compared"


def open_for_evaluation(
    comm: MPI.Intracomm, config: Config, metadata: Mapping[str, Any], is_other_data: bool
) -> tuple[SampleSource, list[str]]:
    """Open the data set on which a checkpoint is evaluated, and return it with messages for the user. Collective.

    Args:
        comm: All ranks.
        config: The checkpoint's settings, with the data set to evaluate on.
        metadata: The checkpoint's metadata.
        is_other_data: Whether the user has named the data set. It is then matched to the classes, the columns and the
            table encoding of the training data.
    """
    if not is_other_data:
        copy_folder = _copy_folder_for_evaluation(comm, config, metadata)
        own = open_data(comm, config, stored=metadata, copy_folder=copy_folder)
        if not isinstance(own, Dataset) or own.is_test_learned or config.data in BUILTIN_DATASETS:
            return own, []
        with closed_on_error(own):
            return own, on_root(comm, lambda: overlap_warnings(own, GivenPath(config.data)))
    config = replace(config, validation=0.0)
    if config.encoding:
        on_root(comm, lambda: check_encoding(config))
    if names_code(config.data):
        samples = open_code(comm, config, metadata)
        with closed_on_error(samples):
            return samples, on_all(comm, lambda: _function_warnings(samples, config, metadata))
    path = on_root(comm, lambda: _file_for_evaluation(config, metadata))
    is_imported = path != GivenPath(config.data)
    data = open_dataset(comm, config, path, None, metadata, test_only=is_imported)
    with closed_on_error(data):
        scored = [split for split in data.sizes if split != "train"]
        notes = on_all(comm, lambda: match_checkpoint(data, metadata, config.data, scored))
    if on_root(comm, lambda: is_table(config.data)) and ENCODING in metadata["data"]:
        notes = data.description.import_notes
    elif is_imported:
        notes += [note for note in data.description.import_notes if note.startswith(("warning", "skipped"))]
    with closed_on_error(data):
        if data.digest != metadata["data"]["digest"]:
            notes = notes + on_root(comm, lambda: _other_data_warnings(data, config, metadata))
        elif not is_imported:
            data.is_test_learned = on_root(comm, lambda: has_stand_in_test_set(data))
    return data, [printable(as_note(note)) for note in notes]


def _function_warnings(data: CodeDataset, config: Config, stored: Mapping[str, Any]) -> list[str]:
    """Return the warnings about data from a function.

    Raises:
        DataError: The run's own function now returns other samples, as after an unseeded split.
    """
    trained = stored["configuration"]
    if not _is_own_function(config.data, trained["data"]):
        return [UNCHECKED.format(config.data)]
    was_repeatable = STABLE_DIGESTS not in stored["data"]
    is_comparable = was_repeatable and data.is_repeatable and trained["collate"] == config.collate
    has_other_digest = is_comparable and data.digest != stored["data"]["digest"]
    if not (has_other_digest or data.has_other_samples(stored["data"].get(STABLE_DIGESTS, {}))):
        return []
    problem = f"{config.data} returns other samples than in training, so its test set may have been learned"
    if scores_with_warning(stored):
        return [f"warning: {problem}"]
    raise DataError(
        f"{problem}; seed its split, and train again. To score other samples on purpose, or numbers that this "
        "processor rounds differently, return them from a function with another name"
    )


def _is_own_function(given: str, own: str) -> bool:
    """Return whether FILE.py:FUNCTION is the run's `own`: in the same file, or in a namesake if that file is gone."""
    if not names_code(own):
        return False
    (file, function), (own_file, own_function) = (name.rsplit(":", 1) for name in (given, own))
    has_moved = Path(file).name == Path(own_file).name and not exists(GivenPath(own_file))
    return function == own_function and (has_moved or _is_same_path(file, own_file))


def _other_data_warnings(data: Dataset, config: Config, stored: Mapping[str, Any]) -> list[str]:
    """Return the warnings about a data set whose digest is not that of the checkpoint's training data.

    Raises:
        DataError: The model was trained on its test samples, or it has replaced the only file that could show that.
    """
    from hpcdist.data.source import Origin

    name = config.data
    trained = stored["data"]
    own = stored.get("configuration", {}).get("data", trained["path"])
    origin = typed_json.decode(data.description.origin or "{}", Origin, f"{name}: {ORIGIN}")
    trained_origin = Origin(**trained.get(ORIGIN, {}))
    is_other_split = origin.tests_on_training_of(trained_origin)
    is_same_source = bool(origin.digest) and origin.digest == trained_origin.digest
    learned: int | None = 0
    if not (is_other_split or own in BUILTIN_DATASETS or names_code(own)):
        learned = _learned_samples(data, name, replace(config, data=own, encoding=""), stored)
    is_excerpt = scores_with_warning(stored) and sum(data.sizes.values()) < (learned or 0)
    if is_other_split or (learned and not is_excerpt):
        own_test_set = "" if name == own else ", or omit --data to score the run's own test set"
        raise DataError(
            f"the model was trained on samples that {name} would be tested on; give --data a file without them"
            + own_test_set
        )
    warnings = scale_warnings(data, name, _was_scale_checked(stored))
    cause = migration.why_digest_may_differ(stored, name)
    if is_excerpt:
        warnings.append(f"warning: the model was trained on samples of {name}, so these are no test scores")
    elif names_code(own) or own in BUILTIN_DATASETS:
        warnings.append(UNCHECKED.format(name))
    elif cause and Path(name).name == Path(own).name:
        warnings.append(f"warning: {name} gives other samples than in training, so some may have been learned{cause}")
    elif learned is None and not is_same_source:
        if _is_same_path(name, own):
            raise DataError(
                f"{name} has changed since the model was trained on it, so its test samples may have been learned; "
                "give --data the original, or a file with another name that holds only new samples"
            )
        warnings.append(f"warning: {own} is gone or has changed, so {name} was not checked for training samples")
    return warnings


def _learned_samples(data: Dataset, name: str, config: Config, stored: Mapping[str, Any]) -> int | None:
    """Return the size of the run's training set if `data` tests on it, and otherwise 0. None means unknown."""
    from hpcdist.data.imported import ImportedDataset
    from hpcdist.data.overlap import overlaps

    def opened() -> Dataset:
        path = GivenPath(stored["data"]["path"])
        if is_foreign_hdf5(path, stored):
            return ImportedDataset(path, detection(config, stored))
        return Dataset(path if exists(path) or ORIGIN in stored["data"] else file_of(config, stored))

    with suppress(OSError, ValueError), opened() as training:
        validation_cache.validate(training)
        if training.digest == stored["data"]["digest"]:
            return training.sizes["train"] if _is_same_path(training.path, name) or overlaps(data, training) else 0
    return None


def _is_same_path(first: str | Path, second: str | Path) -> bool:
    return resolved(GivenPath(first)) == resolved(GivenPath(second))


def _was_scale_checked(stored: Mapping[str, Any]) -> bool:
    """Return whether the absence of a scaling in a checkpoint shows that its training data was near unit size."""
    settings = stored.get("configuration", {})
    if settings.get("preprocess") != AUTO or settings["model"] in TOKEN_MODELS or settings["data"] in BUILTIN_DATASETS:
        return False
    return not (names_code(settings["model"]) or names_code(settings["data"]))


def _copy_folder_for_evaluation(comm: MPI.Intracomm, config: Config, stored: Mapping[str, Any]) -> Path | None:
    """Return the user's cache if the ranks cannot well read a file with other names themselves. Collective."""
    path = GivenPath(config.data)
    if names_code(config.data) or not on_root(comm, lambda: is_foreign_hdf5(path, stored)):
        return None
    from hpcdist.train import data_copies

    options = on_root(comm, lambda: detection(config, stored))
    return None if data_copies.can_read_directly(comm, path, options) else on_root(comm, user_cache)


def _file_for_evaluation(config: Config, stored: Mapping[str, Any]) -> Path:
    """Return the HDF5 file of a data set that the user has named to test a checkpoint on."""
    from hpcdist.data import importing

    path = GivenPath(config.data)
    trained = stored["data"]
    if config.data in BUILTIN_DATASETS or not (needs_import(path) or is_foreign_hdf5(path, stored)):
        return file_of(config, stored)
    options = detection(config, stored)
    with importing.advising_import(path, options, (), is_table(config.data)):
        if is_table(config.data):
            return _table_for_evaluation(config, stored)
        options = replace(options, datasets=tuple(trained.get(DATASETS, ())))
        if trained.get("classes") == 1:
            options = replace(options, task=REGRESSION)
        return _arrays_for_evaluation(path, trained, options)


def _arrays_for_evaluation(path: Path, trained: Mapping[str, Any], options: TableOptions) -> Path:
    """Return the import of arrays that the user has named. Only the training source is split, as it was then.

    If the run has no record of its source, the digest of its data set must confirm the default split.
    """
    from hpcdist.data import importing
    from hpcdist.data.source import TEST, Origin

    whole = importing.cached_for_evaluation(path, options)
    with Dataset(whole, test_only=True) as data:
        given = Origin(**json.loads(data.description.origin))
    origin = Origin(**trained.get(ORIGIN, {"test": TEST}))
    if origin.digest in ("", given.digest) and (given.test or STANDARDISED in trained):
        with suppress(ValueError):
            own = importing.cached(path, options, origin.test or TEST, origin.seed, STANDARDISED in trained)
            if (origin.digest and origin.test) or importing.digest_of(own) == trained["digest"]:
                return own
    return whole


def _table_for_evaluation(config: Config, stored: Mapping[str, Any]) -> Path:
    """Return the import of a table that the user has named. Only the training table has the run's text encoding."""
    from hpcdist.data import importing

    path = GivenPath(config.data)
    trained = stored["data"]
    options = as_trained(config, stored)
    other = replace(for_other_table(options), encoding=codec_name(config.encoding or UTF_8), match_codes=True)

    def import_as_other() -> Path:
        if UNKNOWN_SPLIT in other.conventions:
            return importing.cached(path, other)
        return importing.cached_for_evaluation(path, other)

    if options.trained:  # a table of another size need not be read twice
        with suppress(ValueError), Dataset(import_as_other(), test_only=True) as data:
            if not 0.5 <= sum(data.sizes.values()) / options.trained.split.rows <= 2:
                return data.path
    return training_table(path, trained, options) or import_as_other()
