"""Find the HDF5 file of a run's data set. A table or a file of arrays is imported first."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from hpcdist.data import migration, validation_cache
from hpcdist.data.conventions import TOTALS_AS_SAMPLES
from hpcdist.data.dataset import Dataset
from hpcdist.data.files import needs_import
from hpcdist.data.foreign_hdf5 import is_foreign_hdf5
from hpcdist.data.labels import CLASSIFICATION, REGRESSION, Task
from hpcdist.data.matching import (
    TARGET_SHAPE,
    conventions_of,
    encoding_of,
)
from hpcdist.data.sample_source import DataError, DataSettingError, SampleSource
from hpcdist.train.settings.config import AUTO, Config
from hpcdist.util.lazy import LazyTable
from hpcdist.util.paths import GivenPath
from hpcdist.util.storage import exists
from hpcdist.util.text_files import UTF_8, codec_name
from hpcdist.util.user_code import names_code

if TYPE_CHECKING:
    from hpcdist.data.encoding import Encoding
    from hpcdist.data.tables.table_options import TableOptions


BUILTIN_DATASETS = LazyTable({name: f"hpcdist.data.{name}" for name in ("digits", "teacher", "text")})


def file_of(config: Config, stored: Mapping[str, Any] | None) -> Path:
    """Return the HDF5 file of the run's data set, generating or importing it on first use."""
    if config.data in BUILTIN_DATASETS:
        return BUILTIN_DATASETS[config.data].cached()
    path = GivenPath(config.data)
    if not exists(path):
        raise FileNotFoundError(f"the run needs {path}, which was not found; pass its location with --data")
    if not needs_import(path):
        return path
    from hpcdist.data import importing

    options = detection(config)
    with importing.advising_import(path, options, () if stored else ("--label", "--task")):
        if stored and is_table(config.data):
            return _table_as_trained(config, stored)
        if not stored:
            return importing.cached(path, options)
        with suppress(DataError):  # the first launch has usually left this import in the cache
            return importing.cached(path, options)
        return importing.cached(path, detection(config, stored))


def is_table(data: str) -> bool:
    """Return whether the value `data` of `--data` names a table."""
    path = GivenPath(data)
    if data in BUILTIN_DATASETS or not needs_import(path):
        return False
    from hpcdist.data import importing

    return importing.is_table(path)


def require_table(data: str) -> None:
    """Raise `DataSettingError` if `--label` is given for something other than a table."""
    if data not in BUILTIN_DATASETS and is_foreign_hdf5(GivenPath(data)):
        raise DataSettingError(
            f"--label chooses a column of a table; for an HDF5 or NetCDF file, run "
            f"`hpcdist data import {shlex.quote(data)} "
            "--label NAME -o NEW.h5`, and train on NEW.h5"
        )
    if (data in BUILTIN_DATASETS or names_code(data) or exists(GivenPath(data))) and not is_table(data):
        raise DataSettingError(f"--label chooses a column of a table, but {data} has its labels already")


def check_encoding(config: Config) -> None:
    """Raise `DataSettingError` unless `--encoding` names a text encoding, and `--data` may be a table."""
    try:
        codec_name(config.encoding)
    except ValueError as error:
        raise DataSettingError(f"--encoding: {error}") from None
    data = config.data
    if (data in BUILTIN_DATASETS or names_code(data) or exists(GivenPath(data))) and not is_table(data):
        raise DataSettingError(f"--encoding is the text encoding of a table, but {data} is no table; omit the flag")


def explicit_task(config: Config, data: SampleSource) -> str:
    """Return the `--task` with which a new run would read its table as the resumed run with `data` does."""
    if config.task != AUTO or not is_table(config.data):
        return config.task
    with suppress(ValueError), Dataset(file_of(config, None)) as detected:
        if detected.is_regression != data.is_regression:
            return REGRESSION if data.is_regression else CLASSIFICATION
    return AUTO


def _table_as_trained(config: Config, stored: Mapping[str, Any]) -> Path:
    """Return the import of a table with which a checkpoint is resumed."""
    from hpcdist.data import importing

    path = GivenPath(config.data)
    trained = stored["data"]
    if (encoding := encoding_of(trained)) and not conventions_of(trained):
        # The first launch has usually left this import in the cache.
        with suppress(ValueError), Dataset(importing.cached(path, detection(config))) as detected:
            if detected.description.encoding == encoding:
                return detected.path
            validation_cache.validate(detected)
            if encoding.is_plain and detected.digest == trained["digest"]:  # its columns may have been renamed
                return detected.path
    options = as_trained(config, stored)
    if imported := training_table(path, trained, options):
        return imported
    own = as_trained(replace(config, encoding=""), stored)
    if own != options and (imported := training_table(path, trained, own)):
        with Dataset(imported) as data:
            used = cast("Encoding", data.description.encoding).text_encoding
        raise DataSettingError(
            f"the run has read {config.data} as {used}, not as {config.encoding}; omit --encoding. If {used} is wrong, "
            "the model has garbled names: start a new run in another --out"
        )
    return importing.cached(path, for_other_table(options))


def training_table(path: Path, trained: Mapping[str, Any], options: TableOptions) -> Path | None:
    """Return the import of the table `path` if its digest is that in a checkpoint's description `trained`."""
    from hpcdist.data import importing

    for encoding in dict.fromkeys((UTF_8, options.encoding)):  # it may have been saved again as UTF-8
        for reading in migration.possible_readings(trained, replace(options, encoding=encoding)):
            with suppress(ValueError):
                if importing.digest_of(imported := importing.cached(path, reading)) == trained["digest"]:
                    return imported
    return None


def detection(config: Config, stored: Mapping[str, Any] | None = None) -> TableOptions:
    """Return the options with which a new run imports its data, and the conventions of the `stored` run, if any."""
    from hpcdist.data.tables.table_options import TableOptions

    options = TableOptions(
        task=None if config.task == AUTO else cast(Task, config.task),
        conventions=conventions_of(stored["data"]) if stored else (),
    )
    if not is_table(config.data):
        has_classes = stored and TARGET_SHAPE not in stored["data"] and stored["data"].get("classes") != 1
        return replace(options, task=CLASSIFICATION) if has_classes else options
    encoding = codec_name(config.encoding) if config.encoding else None
    return replace(options, label=config.label or None, literal=config.preprocess != AUTO, encoding=encoding)


def as_trained(config: Config, stored: Mapping[str, Any]) -> TableOptions:
    """Return how a checkpoint's model needs its training table to be read."""
    options = detection(config, stored)
    classes = stored["data"].get("classes")
    encoding = encoding_of(stored["data"])
    if encoding is None:
        return replace(options, plain=True, task=REGRESSION if classes == 1 else CLASSIFICATION)
    names = tuple(classes) if isinstance(classes, list) else ()
    text_encoding = options.encoding or encoding.text_encoding or None
    return replace(options, trained=encoding, classes=names, encoding=text_encoding)


def for_other_table(options: TableOptions) -> TableOptions:
    """Return `options` without the conventions that apply only to the training table."""
    return replace(options, conventions=tuple(each for each in options.conventions if each != TOTALS_AS_SAMPLES))
