"""Command-line options that several benchmarks share."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import click

from hpcdist.tools.cluster import plan
from hpcdist.tools.cluster.command import RATE
from hpcdist.util.parameters import Chosen, Listed
from hpcdist.util.sizes import BYTES, parse_bytes


def integer(flag: str, default: int, description: str, least: int = 1, most: int | None = None) -> Callable:
    """Return an option that takes an integer from `least` to `most`."""
    return click.option(flag, type=click.IntRange(least, most), default=default, help=description)


def real(flag: str, default: float | None, description: str, least: float, most: float | None = None) -> Callable:
    """Return an option that takes a real number from `least` to `most`."""
    return click.option(flag, type=click.FloatRange(least, most), default=default, help=description)


def size(flag: str, default: str | None, description: str) -> Callable:
    """Return an option that takes a number of bytes, with or without a unit."""
    return click.option(flag, type=BYTES, default=default, help=description)


def path(flag: str, default: str | None, description: str, **checks: Any) -> Callable:
    """Return an option that takes a path. `checks` are arguments of `click.Path`."""
    return click.option(flag, type=click.Path(path_type=Path, **checks), default=default, help=description)


def only(parts: Collection[str], description: str) -> Callable:
    """Return the `--only` option, which selects some of a benchmark's `parts`. The default is all of them."""
    return click.option("--only", type=Chosen("parts", "part", parts), default=",".join(parts), help=description)


def float32s(text: str) -> int:
    """Parse a size into bytes; raise ValueError unless it is a positive multiple of 4, the size of a float32."""
    nbytes = parse_bytes(text)
    if nbytes < 4 or nbytes % 4:
        raise ValueError(f"size must be a positive multiple of 4 bytes (one float32), got {text!r}")
    return nbytes


def sizes(
    default: str,
    read: Callable[[str], int] = float32s,
    description: str = "Comma-separated buffer sizes, in bytes or with a unit, e.g. 8,4KiB,1MiB.",
) -> Callable:
    """Return the `--sizes` option, a comma-separated list whose items are parsed by `read`."""
    return click.option("--sizes", type=Listed("sizes", read), default=default, help=description)


def numbers(
    name: str, default: str, description: str, least: int = 2, none: bool = False, most: int = plan.MAX_HOSTS
) -> Callable:
    """Return a click option that takes a comma-separated list of rank or host counts.

    Each count must be from `least` to `most`. If `none` is true, 0 is also accepted, which lets the user request no
    job. `description` is the help text.
    """

    def read(text: str) -> int:
        if none and text == "0":
            return 0
        if not text.isdecimal() or not least <= int(text) <= most:
            raise ValueError(f"rank or host count must be an integer from {least} to {most}, got {text!r}")
        return int(text)

    return click.option(name, type=Listed("numbers", read), default=default, help=description)


def local_ranks(default: str) -> Callable:
    """Return the `--ranks` option of a benchmark that can also run on virtual hosts."""
    description = "Comma-separated rank counts to run on this machine. 0 runs on virtual hosts only."
    return numbers("--ranks", default, description, none=True)


def virtual_hosts(default: str) -> Callable:
    """Return the `--hosts` option of a benchmark that can also run on this machine."""
    description = "Comma-separated virtual host counts, with one rank per host. 0 uses no virtual hosts."
    return numbers("--hosts", default, description, none=True)


def rounds(
    default: int,
    description: str = "Maximum number of times that the measurements are repeated at each size.",
    least: int = 1,
) -> Callable:
    """Return the `--rounds` option, which sets how often a benchmark repeats its measurements.

    `description` is the help text, and `least` the smallest accepted value.
    """
    return integer("--rounds", default, description, least, 1000)


def seconds(default: float, description: str = "Approximate time budget for the measurements, in seconds.") -> Callable:
    """Return the `--seconds` option, the benchmark's time budget."""
    return real("--seconds", default, description, 0, 10 * 86400)


def rate(default: str) -> Callable:
    """Return the `--rate` option, the link rate of all virtual hosts."""
    return click.option(
        "--rate",
        type=RATE,
        default=default,
        help="Link rate of each virtual host in bits per second, e.g. 200mbit or 1gbit.",
    )


def scratch() -> Callable:
    """Return the `--scratch` option, the directory for temporary files."""
    description = "Directory on the file system to benchmark. Temporary files are removed afterwards."
    return path("--scratch", ".", description, file_okay=False, exists=True)


DATA = click.option("--data", default="teacher", help="Data set name or file, as for hpcdist train.")
TORCH = path("--torch", ".venv-torch/bin/python", "Path of a Python interpreter that has PyTorch installed.")


def rates(default: str) -> Callable:
    """Return the `--rates` option, a list of link rates that are measured one after another."""
    read = Listed("rates", plan.parse_rate)
    return click.option(
        "--rates",
        type=read,
        default=default,
        help="Comma-separated link rates of the virtual hosts, e.g. 200mbit,1gbit. The benchmark runs at each rate.",
    )
