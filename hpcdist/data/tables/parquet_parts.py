"""Find the files of a Parquet table that Spark, Dask or pyarrow has written as a folder."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import unquote

from hpcdist.data.files import below
from hpcdist.data.sample_source import DataError
from hpcdist.util.storage import is_file

NULL = "__HIVE_DEFAULT_PARTITION__"
LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi", "metadata/*.metadata.json": "Iceberg"}


def parts_of(folder: Path) -> list[Path]:
    """Return the Parquet files below `folder`, in the order of their numbers, or none if they form two splits.

    Raises:
        DataError: A log decides which of the files belong to the table.
    """
    paths = [*below(folder)]
    rooted = ["/" / path.relative_to(folder) for path in paths]
    if kind := next((kind for log, kind in LOGS.items() if any(path.match(f"/{log}") for path in rooted)), None):
        raise DataError(f"{folder} is a table of {kind}, whose files may hold deleted rows; write it as plain Parquet")
    parts = [
        path
        for path in paths
        if path.suffix.lower() in (".parquet", ".parq", ".pq")
        and is_file(path)
        and not any(name.startswith((".", "_")) and "=" not in name for name in path.relative_to(folder).parts)
    ]
    names = " ".join(str(path.relative_to(folder)).lower() for path in parts)
    if re.search(r"\btrain(?![a-z])", names) and re.search(r"\b(test|val(id(ation)?)?)(?![a-z])", names):
        return []
    return sorted(parts, key=lambda path: re.sub(r"\d+", lambda number: number[0].zfill(20), str(path)))


def partition_of(folder: Path, part: Path) -> dict[str, str]:
    """Return the columns that the folders of a part give, as `year=2024` does."""
    pairs = (name.split("=", 1) for name in part.relative_to(folder).parts[:-1] if "=" in name)
    return {unquote(name): "" if value == NULL else unquote(value) for name, value in pairs}
