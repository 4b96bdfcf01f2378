# All arrays are contiguous and aligned. The structs in array_loops/loops.h describe the arguments.

from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.update import Coefficients, Scales

_Floats: TypeAlias = NDArray[np.float32]

def pack(codes: _Floats, words: NDArray[np.uint64], digits: int, base: int, /) -> None: ...
def unpack(codes: _Floats, words: NDArray[np.uint64], digits: int, base: int, /) -> None: ...
def largest(values: _Floats, block: int, found: _Floats, /) -> None: ...
def to_levels(
    values: _Floats, block: int, steps: _Floats, codes: _Floats, base: int, drawn: NDArray[np.uint16] = ..., /
) -> None: ...
def from_levels(values: _Floats, block: int, steps: _Floats, codes: _Floats, base: int, /) -> None: ...
def to_signs(values: _Floats, block: int, means: _Floats, codes: _Floats, /) -> None: ...
def from_signs(values: _Floats, block: int, means: _Floats, codes: _Floats, /) -> None: ...

# A part is (matrix, where, terms) or (matrix, where, terms, weight), with int64 indices and counts.
def spread_rows(source: NDArray, row_nbytes: int, parts: tuple[tuple[NDArray, ...], ...], stream: bool, /) -> None: ...
def sum_rows(out: NDArray, scratch_row: NDArray, parts: tuple[tuple[NDArray, ...], ...], /) -> None: ...
def read_rows(descriptor: int, offsets: NDArray[np.int64], out: NDArray, /) -> int: ...

# `kind` is the index of the array's dtype in `average.WIDENED_DTYPES`.
def widen(kind: int, accumulator: NDArray, array: NDArray, /) -> None: ...
def narrow(kind: int, accumulator: NDArray, array: NDArray, ranks: int, /) -> None: ...
def add_exactly(limbs: NDArray[np.int64], values: NDArray[np.float64], /) -> None: ...

# These take float32 or float64, and the tables and formats of `hpcdist.optim.tiles`.
_Tiles: TypeAlias = NDArray[np.int64]
_Summands: TypeAlias = tuple[tuple[NDArray, ...], int]
_Shapes: TypeAlias = tuple[tuple[int, ...], ...]

# `second` may be `first` if the rule has one array of state. No two of the other arrays may overlap.
def update(
    tiles: _Tiles,
    squares: NDArray[np.float64],
    gradient: _Summands,
    scales: Scales,
    steps: tuple[Coefficients, ...],
    groups: NDArray[np.int64],
    ratios: NDArray[np.float64],
    weights: NDArray,
    first: NDArray,
    second: NDArray,
    copies: tuple[NDArray, ...],
    stream: bool,
    /,
) -> None: ...
def sum_squares(
    tiles: _Tiles,
    squares: NDArray[np.float64],
    values: _Summands,
    scales: Scales,
    is_double: bool,
    total: NDArray = ...,
    /,
) -> None: ...

# Each tile is a whole layer. They skip and return the layers that lack a contiguous array of that shape and type.
def pack_layers(
    tiles: _Tiles,
    arrays: tuple[object, ...],
    shapes: _Shapes,
    flat: NDArray,
    format: int,
    factor: float,
    stream: bool,
    /,
) -> list[int]: ...
def unpack_layers(tiles: _Tiles, arrays: tuple[object, ...], shapes: _Shapes, flat: NDArray, /) -> list[int]: ...
