"""The colours and line styles of a sweep's algorithms, which are the same in all its figures."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from zlib import crc32

from matplotlib.colors import to_hex, to_rgb

from hpcdist.algorithms import ONE_KERNEL, SHARED
from hpcdist.algorithms.custom import EXPLICIT, EXPLICIT_MAIN, MAIN
from hpcdist.collectives.choose.choice import LIBRARIES, NCCL
from hpcdist.sweep.collectives import COLLECTIVES, OF_NCCL
from hpcdist.sweep.record import CALL
from hpcdist.util import charts

Style = dict[str, Any]  # options of `Axes.plot`

BUILT_IN = (
    *dict.fromkeys([*MAIN, SHARED, *(name for each in COLLECTIVES.values() for name in each.algorithms), ONE_KERNEL]),
)
PALETTE = (
    *charts.COLOURS,
    *("#332288", "#44AA99", "#661100", "#BB9955"),  # for the remaining built-in algorithms
    *("#6A3D9A", "#E7298A", "#8C510A", "#00A5B5", "#B2182B", "#4D5D53", "#9A8CFF", "#114477"),
)
NCCL_COLOUR = "#76B900"
TINT = 0.4  # the share of white in the colour of a built-in algorithm's explicit version


def is_baseline(name: str) -> bool:
    """Return whether `name` is the call of the MPI library or of NCCL."""
    return name.startswith(CALL) or (name in OF_NCCL and name != NCCL)


def styles_of(algorithms: Iterable[str]) -> dict[str, Style]:
    """Return the style of each algorithm. A built-in one's is fixed, and another's follows from its name."""
    numbers = {name: number for number, name in enumerate(BUILT_IN)}
    styles = {}
    names = sorted(set(algorithms))
    for name in names:
        if is_baseline(name) or name in LIBRARIES:
            same_library = [other for other in names if other.split()[0] == name.split()[0]]  # the pairs of a ping-pong
            marker = "x+"[same_library.index(name) % 2]
            styles[name] = charts.LIMIT | {"marker": marker, "markersize": 5}
            if name in OF_NCCL:
                styles[name] |= {"color": NCCL_COLOUR, "linestyle": (0, (2, 1)), "marker": "1", "markersize": 8}
        elif name in EXPLICIT_MAIN:
            style = _numbered(numbers[name.removeprefix(EXPLICIT)])
            colour = to_hex([TINT + (1 - TINT) * part for part in to_rgb(style["color"])])  # type: ignore[arg-type]
            styles[name] = style | {"color": colour, "linestyle": (0, (1, 1)), "markerfacecolor": "white"}
        else:
            styles[name] = _numbered(numbers.setdefault(name, _free_number(name, set(numbers.values()))))
    return styles


def _free_number(name: str, taken: set[int]) -> int:
    spare = [*range(len(BUILT_IN), len(PALETTE))]
    first = crc32(name.encode(errors="replace")) % len(spare)
    return next((number for number in spare[first:] + spare[:first] if number not in taken), max(taken) + 1)


def _numbered(number: int) -> Style:
    return charts.style(number) | {"color": PALETTE[number % len(PALETTE)], "linewidth": 1.8}
