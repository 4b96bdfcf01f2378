"""Refuse an HDF5 file whose writer has not finished. HDF5 reads the rest as fill values, without an error.

Missing chunks and unmapped parts of a virtual dataset are recorded in the file. A contiguous array has no such record,
so the evidence is a hole in the file, or a long run of zeros. Some file systems and copying tools also turn written
zeros into holes, so only those count that a few blank samples or sorted labels cannot explain.
"""

from __future__ import annotations

import errno
import math
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import h5py
import numpy as np

from hpcdist.data.files import find_virtual_source, naming_errors, open_file, virtual_sources
from hpcdist.data.sample_source import DataError
from hpcdist.util.atomic_files import opened
from hpcdist.util.paths import as_given

LEAST_RUN = 16  # adjacent blank samples that can be evidence
HOLE_SHARE = 0.01  # of the samples, from which a hole counts wherever it is
TAIL_SHARE = 0.25  # of the samples, from which blank ones at the end count without a hole
GAP_SHARE = 0.05  # of the samples, from which blank ones with blank labels count among shuffled samples
CONTEXT = 1024  # samples before such a gap that show what the others are like
BLOCK = 16 << 20  # bytes that are read at a time

Box = list[range]  # the indices along each axis


def refuse_unwritten(x: h5py.Dataset, y: h5py.Dataset) -> None:
    """Raise `DataError` if a part of the samples `x` or their labels `y` was never written, and has no set fill value.

    Their sources must exist; see `SourceFiles`.
    """
    for array in (x, y):
        with naming_errors(_name(array)):
            _check(array, [*map(range, array.shape)], is_samples=array is x)
    with naming_errors(_name(x)):
        if _has_blank_tail(x, y):
            raise _refusal(x, "ends with many samples that are all zero, so they were never written")
        if gap := _gap_among_shuffled(x, y):
            finding = f"and its labels are all zero in rows {gap.start} to {gap[-1]}, so those were never written"
            raise _refusal(x, finding)


def _name(array: h5py.Dataset) -> str:
    return f"{as_given(array.file.filename)}: {array.name[1:]}"


def _refusal(array: h5py.Dataset, finding: str = "has values that were never written") -> DataError:
    return DataError(
        f"{_name(array)} {finding}; let the program that writes the file finish. If they are meant to be zeros, "
        "create the dataset with fillvalue=0"
    )


def _has_fill_value(array: h5py.Dataset) -> bool:
    if array.id.get_create_plist().fill_value_defined() != h5py.h5d.FILL_VALUE_USER_DEFINED:
        return False
    from hpcdist.data.packing import DEFAULT_FILLS  # NetCDF sets these by itself, so they state no intent

    return array.dtype.kind in "biufc" and array.fillvalue.item() != DEFAULT_FILLS.get(array.dtype.name)


def _check(array: h5py.Dataset, box: Box, is_samples: bool) -> None:
    """Raise `DataError` if a part of `box` was never written."""
    if not (array.size and all(box)) or array.external:
        return
    if array.is_virtual:
        _check_virtual(array, box, is_samples)
    elif not _has_fill_value(array):
        if not array.id.get_storage_size() or (array.chunks and _lacks_chunks(array, box)):
            raise _refusal(array)
        if _is_plain(array) and box and array.id.get_offset() and _has_telling_hole(array, box[0], is_samples):
            raise _refusal(array)


def _check_virtual(array: h5py.Dataset, box: Box, is_samples: bool) -> None:
    layout = array.id.get_create_plist()
    spaces = (layout.get_virtual_vspace(index) for index in range(layout.get_virtual_count()))
    mapped = sum(array.size if _is_unlimited(space) else space.get_select_npoints() for space in spaces)
    if mapped < math.prod(map(len, box)) and not _has_fill_value(array):
        raise _refusal(array)
    mappings = defaultdict(list)
    for index, _, file_name, name in virtual_sources(array):
        mappings[file_name, name].append(index)
    for (file_name, name), indices in mappings.items():
        # `close_file` would break a virtual dataset that shares the descriptor.
        with open_file(find_virtual_source(array, file_name)) as file:
            source = file[name]
            with suppress(DataError):
                _check(source, [*map(range, source.shape)], is_samples)
                continue
            for index in indices:  # a source may have been allocated larger than needed
                _check(source, _selected(layout.get_virtual_srcspace(index), source.shape), is_samples)


def _is_unlimited(space: h5py.h5s.SpaceID) -> bool:
    is_regular = space.get_select_type() == h5py.h5s.SEL_HYPERSLABS and space.is_regular_hyperslab()
    return is_regular and any(h5py.h5s.UNLIMITED in numbers for numbers in space.get_regular_hyperslab())


def _selected(space: h5py.h5s.SpaceID, shape: tuple[int, ...]) -> Box:
    """Return the bounds of a selection from an array of this `shape`."""
    if space.get_select_type() == h5py.h5s.SEL_ALL or _is_unlimited(space):
        return [*map(range, shape)]
    bounds = zip(*space.get_select_bounds(), shape, strict=False)
    return [range(first, min(last + 1, size)) for first, last, size in bounds]


def _lacks_chunks(array: h5py.Dataset, box: Box) -> bool:
    axes = [
        range(axis.start - axis.start % step, axis.stop, step) for axis, step in zip(box, array.chunks, strict=True)
    ]
    if array.id.get_num_chunks() < math.prod(map(len, axes)):
        return True
    return array.id.get_chunk_info_by_coord(tuple(axis[-1] for axis in axes)).byte_offset is None


def _is_plain(array: h5py.Dataset) -> bool:
    """Return whether `array` holds numbers, with a sample in each row. MATLAB reverses the axes."""
    return array.dtype.kind in "biufc" and "MATLAB_class" not in array.attrs


def _has_telling_hole(array: h5py.Dataset, rows: range, is_samples: bool) -> bool:
    holes = [*filter(None, _rows_in_holes(array, rows))]
    if is_samples and any(len(hole) >= max(LEAST_RUN, HOLE_SHARE * len(rows)) for hole in holes):
        return True
    if len(holes) != 1 or (end := _end_of_values(array, rows)) > holes[0].start:
        return False
    if is_samples or array.ndim > 1:
        return True
    labels = array[rows.start : end]
    return bool((labels == 0).any() or (labels % 1).any())  # otherwise class 0 may have been sorted last


def _rows_in_holes(array: h5py.Dataset, rows: range) -> Iterator[range]:
    """Yield the whole rows in each hole that the file has within `rows` of a contiguous array."""
    offset = array.id.get_offset()
    row_bytes = array.id.get_storage_size() // len(array)
    with opened(array.file.filename) as descriptor:
        end = min(offset + rows.stop * row_bytes, os.fstat(descriptor).st_size)
        place = offset + rows.start * row_bytes
        while place < end and (start := os.lseek(descriptor, place, os.SEEK_HOLE)) < end:
            try:
                place = min(end, os.lseek(descriptor, start, os.SEEK_DATA))
            except OSError as error:
                if error.errno != errno.ENXIO:  # the hole reaches the end of the file
                    raise
                place = end
            yield range(-((offset - start) // row_bytes), (place - offset) // row_bytes)


def _end_of_values(array: h5py.Dataset, rows: range) -> int:
    """Return the row from which the rest of `rows` is all zero."""
    end = rows.stop
    step = 1
    while end > rows.start:
        block = array[max(rows.start, end - step) : end]
        end -= len(block)
        if block.any():
            return end + 1 + int(np.flatnonzero(block.reshape(len(block), -1).any(1))[-1])
        step = max(1, min(LEAST_RUN * step, BLOCK // block[:1].nbytes))
    return end


def _may_hide_zeros(array: h5py.Dataset, share: float) -> bool:
    """Return whether only reading shows that this `share` of the rows is unwritten, and reading rows is cheap."""
    if array.is_virtual or not _is_plain(array):
        return False
    # With chunks, a row may cost as much as the whole array.
    return not array.chunks or (array.chunks[0] >= share * len(array) and array.nbytes <= BLOCK)


def _has_blank_tail(x: h5py.Dataset, y: h5py.Dataset) -> bool:
    """Return whether varied samples are followed by many blank ones, which are not a class of their own."""
    if not len(x) == len(y) == y.size < x.size or _has_fill_value(x) or not _may_hide_zeros(x, TAIL_SHARE):
        return False
    end = _end_of_values(x, range(len(x)))
    if end < LEAST_RUN or len(x) - end < max(LEAST_RUN, TAIL_SHARE * len(x)):
        return False
    if len({sample.tobytes() for sample in x[end - LEAST_RUN : end]}) < LEAST_RUN:
        return False
    before, after = np.unique(y[:end]), np.unique(y[end:])
    return len(after) > 1 or after[0] in before or len(before) == end


def _gap_among_shuffled(x: h5py.Dataset, y: h5py.Dataset) -> range | None:
    """Return many rows that are blank in `x` and `y`, and that the rows before them cannot explain.

    One label is probed for each `GAP_SHARE` of the rows, so a gap before the end may need twice that size.
    """
    if not len(x) == len(y) < x.size or not y.size or _has_fill_value(x):
        return None
    if not (_may_hide_zeros(x, GAP_SHARE) and _may_hide_zeros(y, GAP_SHARE)):
        return None
    least = max(LEAST_RUN, math.ceil(GAP_SHARE * len(x)))
    stops = range(len(x), least, -least)
    for stop in stops[:1] if x.chunks or y.chunks else stops:
        few, all_rows = range(stop - LEAST_RUN, stop), range(stop - least, stop)
        if all(_end_of_values(array, rows) == rows.start for rows in (few, all_rows) for array in (y, x)):
            start = _end_of_values(x, range(all_rows.start))
            count = min(start, CONTEXT, max(LEAST_RUN, BLOCK * len(x) // (x.nbytes + y.nbytes)))
            if count >= LEAST_RUN and _rules_out_blanks(x[start - count : start], y[start - count : start]):
                return range(max(start, _end_of_values(y, range(start, stop))), stop)
            break
    return None


def _rules_out_blanks(x: np.ndarray, y: np.ndarray) -> bool:
    """Return whether these samples are dense and shuffled, and their label 0 does not stand for blank samples."""
    if 2 * np.count_nonzero(x[-LEAST_RUN:]) <= x[-LEAST_RUN:].size:
        return False
    labels = y.real.reshape(len(y), -1).astype(float)
    with np.errstate(all="ignore"):  # the validation reports labels that are not finite
        # The left side is twice the variance in a random order, and far less in sorted labels or a time series.
        is_shuffled = np.square(np.diff(labels, axis=0)).mean() > labels.var(0).mean()
        return bool(is_shuffled and ((labels % 1).any() or x[~labels.any(1)].any()))
