"""Find the files of a Parquet table that Spark, Dask or pyarrow has written as a folder."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

from hpcdist.data.arrays import PARTS
from hpcdist.data.files import below
from hpcdist.data.sample_source import DataError
from hpcdist.util.storage import exists, is_dir, is_file

NULL = "__HIVE_DEFAULT_PARTITION__"
LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi", "metadata/*.metadata.json": "Iceberg"}
SUFFIXES = ".parquet", ".parq", ".pq"
NUMBERED = re.compile(r"(.*?)(\d+)[-_]of[-_](\d+)")  # as in train-00002-of-00004
COMPRESSED = re.compile(r".*\.parquet\.(gz|gzip|snappy|zst|zstd)", re.IGNORECASE)


def parts_of(folder: Path, follows_links: bool = True) -> list[Path]:
    """Return the Parquet files below `folder`, in the order of their numbers.

    Raises:
        DataError: A log decides which of the files belong to the table.
    """
    paths = list(_entries(folder, [folder.resolve()]) if follows_links else below(folder))
    rooted = ["/" / path.relative_to(folder) for path in paths]
    if kind := next((kind for log, kind in LOGS.items() if any(path.match(f"/{log}") for path in rooted)), None):
        raise DataError(f"{folder} is a table of {kind}, whose files may hold deleted rows; write it as plain Parquet")
    parts = [path for path in paths if path.suffix.lower() in SUFFIXES and _is_listed(folder, path) and is_file(path)]
    return sorted(parts, key=lambda path: re.sub(r"\d+", lambda number: number[0].zfill(20), str(path)))


def _entries(folder: Path, visited: list[Path]) -> Iterator[Path]:
    """Yield everything below `folder`, also in linked folders, unless those overlap with a `visited` one."""
    for path in sorted(below(folder)):
        yield path
        if _is_listed(folder, path) and os.path.islink(path) and is_dir(path):
            target = path.resolve()
            if not any(target.is_relative_to(each) or each.is_relative_to(target) for each in visited):
                visited.append(target)
                yield from _entries(path, visited)


def _is_listed(folder: Path, path: Path) -> bool:
    """Return whether `path` may belong to the table. Writers hide their own files behind a point or an underscore."""
    return not any(name.startswith((".", "_")) and "=" not in name for name in path.relative_to(folder).parts)


def problems_with(folder: Path, parts: Sequence[Path]) -> Iterator[str]:
    """Yield the reasons why the `parts` of a folder are less, or more, than one table."""
    names = [str(part.relative_to(folder)) for part in parts]
    yield from _mixed_splits(names)
    yield from _missing_numbers(names)
    first_names: dict[Path, str] = {}
    for part, own in zip(parts, names, strict=True):
        if (first := first_names.setdefault(part.resolve(), own)) != own:
            yield f"{first} and {own} are the same file, whose rows would be both learned and tested; remove one link"
    yield from _differences_from_summary(folder, names)
    for path in _entries(folder, [folder.resolve()]):
        name = path.relative_to(folder)
        is_part = path.suffix.lower() in SUFFIXES
        if is_part and "_temporary" in name.parts and not exists(folder / "_SUCCESS"):
            yield "its writer has not finished; write the table again, or delete _temporary to use the finished files"
        elif not _is_listed(folder, path) or path.name == "lost+found":
            continue
        elif COMPRESSED.fullmatch(path.name):
            yield f"{name} would be left out; give it the suffix .parquet, or move it away"
        elif (is_part or "=" in path.name) and not exists(path):
            yield f"{name} is a link whose target is missing; restore that, or delete the link"
        elif is_dir(path) and not os.access(path, os.R_OK | os.X_OK):
            yield f"{name} may hold more of its files, but cannot be read; correct its permissions, or move it away"


def _mixed_splits(names: Sequence[str]) -> Iterator[str]:
    splits = PARTS | {"eval": "test", "holdout": "test"}
    examples: dict[frozenset[str], str] = {}  # by the splits that a name mentions
    for name in names:
        words = map(str.lower, re.findall("[A-Z]?[a-z]+|[A-Z]+", name))
        if mentioned := frozenset(splits[word] for word in words if word in splits):
            examples.setdefault(mentioned, name)
    if len(examples) > 1 and any("train" in mentioned for mentioned in examples):
        yield (
            f"it has several splits, which would be mixed: {', '.join(examples.values())}; give each its own file "
            "or folder, and run `hpcdist data import TRAINING TEST -o NEW.h5`"
        )


def _missing_numbers(names: Sequence[str]) -> Iterator[str]:
    series = defaultdict[tuple[str, int], set[str]](set)
    for match in filter(None, map(NUMBERED.match, names)):
        series[match[1], int(match[3])].add(match[2])
    for (start, count), numbers in series.items():
        if len(numbers) < count:
            yield (
                f"it has only {len(numbers)} of the {count} numbered files {start}*; add the others, or remove "
                "'of' from the names to use only these"
            )
        elif sum(other == start for other, _ in series) > 1:
            yield f"it has several sets of the numbered files {start}*; remove those of the older export"


def _differences_from_summary(folder: Path, names: Sequence[str]) -> Iterator[str]:
    from pyarrow import ArrowException, parquet  # arrays do without it

    def metadata(name: str) -> parquet.FileMetaData:
        with open(folder / name, "rb") as file:
            return parquet.read_metadata(file)

    if not is_file(folder / "_metadata"):
        return
    with suppress(ArrowException):  # a damaged part is reported when it is read
        summary = metadata("_metadata")
        paths = (summary.row_group(number).column(0).file_path for number in range(summary.num_row_groups))
        listed = {os.path.normpath(path) for path in paths if path and not os.path.isabs(path)}
        for gone in sorted(listed - {*names}):
            yield f"its file _metadata lists {gone}, which is missing; restore it, or delete _metadata to use the rest"
        for name in names if listed else ():
            if name not in listed and metadata(name).num_rows:
                yield f"its file _metadata does not list {name}; remove that file, or delete _metadata to use it"


def partition_of(folder: Path, part: Path) -> dict[str, str]:
    """Return the columns that the folders of a part give, as `year=2024` does."""
    pairs = (name.split("=", 1) for name in part.relative_to(folder).parts[:-1] if "=" in name)
    return {unquote(name): "" if value == NULL else unquote(value) for name, value in pairs}
