"""Give the data of an earlier release's runs today's description, with the meaning that they had then.

Releases up to 0.11.0 read sources by numbered rules, and recorded the number from 0.6.0 on. Where today's reading
would give other values, the number becomes `hpcdist.data.conventions`. The stored files stay as they are.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import xxhash

from hpcdist.data import conventions
from hpcdist.data.conventions import (
    BEFORE_0_4,
    BEFORE_SPREADSHEETS,
    ENCODING_FORMAT_KEY,
    FORMAT,
    FORMAT_KEY,
    RELEASE_0_4,
    RELEASE_0_5,
    TOTALS_AS_SAMPLES,
    conventions_of_rules,
)
from hpcdist.data.dataset import Dataset
from hpcdist.data.files import needs_import
from hpcdist.data.foreign_hdf5 import is_foreign_hdf5
from hpcdist.data.sample_source import SPLITS
from hpcdist.data.validation import blocks_of
from hpcdist.util.paths import GivenPath

if TYPE_CHECKING:
    from hpcdist.data.tables.table_options import TableOptions

FORMER_RULES = "former_rules"  # the number that a migrated description had; later checkpoints do not repeat it
GUESSED_ENCODING = "cp1252"  # releases up to 0.11.0 took it for a table that was not Unicode, without recording that


def current_description(stored: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's form of a training checkpoint's description of its data.

    The settings must be as they were stored, because a release that recorded no number is known by those that it lacks.

    Raises:
        ValueError: The description is from a newer release.
    """
    trained = dict(stored)
    encoding = trained.get("encoding")
    number = encoding.get(ENCODING_FORMAT_KEY) if isinstance(encoding, dict) else trained.get(FORMAT_KEY)
    number = number or (RELEASE_0_5 if "task" in settings else RELEASE_0_4 if "label" in settings else BEFORE_0_4)
    conventions.check_format(number, "the description of the stored run's data")
    if number == FORMAT:
        return trained
    if isinstance(encoding, dict):
        trained["encoding"] = encoding | {ENCODING_FORMAT_KEY: FORMAT}
    else:
        trained[FORMAT_KEY] = FORMAT
    # 0.5.0 began to import HDF5 files, but its runs do not show whether their file is such an import.
    may_be_import = number == RELEASE_0_5 and Path(trained["path"]) == Path(settings["data"])
    is_from_hdf5 = not encoding and ("datasets" in trained or may_be_import)
    trained[conventions.KEY] = [*conventions_of_rules(number, is_from_hdf5)]
    trained[FORMER_RULES] = number
    return trained


def possible_readings(trained: Mapping[str, Any], options: TableOptions) -> Iterator[TableOptions]:
    """Yield `options`, completed in each way in which the run may have read its table without recording that.

    Only the digest in the run's description `trained` can confirm one of them.
    """
    choices = [options.conventions]
    if FORMER_RULES in trained:  # 0.5.0 also continued the runs and used the imports of 0.4.0
        earlier = tuple(dict.fromkeys((*options.conventions, *BEFORE_SPREADSHEETS)))
        choices += [earlier, (*earlier, TOTALS_AS_SAMPLES)]
    for choice in dict.fromkeys(choices):
        yield replace(options, encoding=options.encoding or GUESSED_ENCODING, conventions=choice, lenient=True)


def why_digest_may_differ(metadata: Mapping[str, Any], name: str) -> str:
    """Return a sentence to append to a message if the run's unchanged source `name` may give other samples now."""
    if FORMER_RULES not in metadata["data"]:
        return ""
    if not (needs_import(GivenPath(name)) or is_foreign_hdf5(GivenPath(name), metadata)):
        return ""
    return ". The release that began the run may have taken other rows for the header, or read some cells differently"


def has_first_digest(data: Dataset, digest: str) -> bool:
    """Return whether `digest` identifies this data set in a checkpoint of hpcdist's first release (ccea8a9).

    That release recorded the HDF5 attribute `digest`: a hash of train/x, train/y, test/x and test/y, in that order.
    """
    if str(data.file.attribute("digest")) == digest:
        return True
    computed = xxhash.xxh64()
    for split in SPLITS:
        for array in "xy":
            rows = data.file.rows(split, array)
            for block in (part for name, part in blocks_of(data) if name == split):
                computed.update(np.ascontiguousarray(rows[block]).data)
    return computed.hexdigest() == digest
