"""The `python -m` programs of release ccea8a9, as aliases of today's subcommands.

Each one translates its flags and runs its replacement. Options that did not change are passed on as they are.
"""

from __future__ import annotations

import contextlib
import io
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import click

from hpcdist.cli.main import main
from hpcdist.compat.deprecation import show_deprecations, warn_deprecated
from hpcdist.device.paths import current_name
from hpcdist.util.sizes import BYTES

PASS_THROUGH = {"ignore_unknown_options": True, "allow_interspersed_args": True}
FLAT_ALGORITHMS = "ring,halving_doubling,binary_blocks,circulant,recursive_doubling,double_binary_trees,direct,tree"
OUT_STEM = click.option("--out", type=click.Path(path_type=Path), help="Write OUT.json and OUT.md.")


def _alias(replacement: str, **settings: object) -> Callable[[Callable], click.Command]:
    """Return a decorator that makes a command whose unknown arguments arrive in its parameter `rest`."""

    def decorate(function: Callable) -> click.Command:
        function = click.argument("rest", nargs=-1, type=click.UNPROCESSED)(function)
        text = f"Deprecated: use `hpcdist {replacement}`, whose --help lists the other options."
        return click.command(context_settings=PASS_THROUGH | settings, help=text, hidden=True)(function)

    return decorate


def _run(old: str, *arguments: object) -> NoReturn:
    """Run `hpcdist ARGUMENTS` in this process, which may be a rank of a job."""
    words = [str(each) for each in arguments]
    show_deprecations()
    warn_deprecated(old, f"hpcdist {shlex.join(words)}")
    sys.argv[1:] = words  # reports record their command line
    main.main(words, prog_name="hpcdist")


def _run_bench(program: str, name: str, stem: Path | None, rest: Sequence[object]) -> NoReturn:
    """Run a benchmark whose old `--out` was a file name without a suffix; today it is a folder."""
    old = f"python -m hpcdist.{program}"
    if stem is None:
        _run(old, "bench", name, *rest)
    numbers = Path(f"{stem}.json")
    numbers.unlink(missing_ok=True)  # the old programs replaced their report; the new ones add to it
    try:
        _run(old, "bench", name, *rest, "--out", stem, "--json", numbers)
    finally:
        with contextlib.suppress(FileNotFoundError):  # only rank 0 writes it
            shutil.copyfile(stem / f"{name}.md", f"{stem}.md")


def _given(**options: object) -> list[object]:
    """Return flags and values for the options that are not None."""
    pairs = ((f"--{name.replace('_', '-')}", value) for name, value in options.items() if value is not None)
    return [word for pair in pairs for word in pair]


@_alias("bench", allow_interspersed_args=False)
@click.option("--out", help="Folder for the report.")
@click.option("--environments", help="Folder with the environments of the MPI libraries.")
@click.option("--torch", help="A Python interpreter that has torch.")
@click.option("--peers", help="Libraries to compare with.")
def bench(rest: tuple[str, ...], out: str | None, **peers: str | None) -> None:
    """Move the options, which used to come before the subcommand, behind it."""
    _run("python -m hpcdist.bench", "bench", *rest, *_given(out=out, **({} if rest[:1] == ("table",) else peers)))


@_alias("bench overlap")
@OUT_STEM
def overlap(rest: tuple[str, ...], out: Path | None) -> None:
    """Run `hpcdist bench overlap`."""
    _run_bench("bench.overlap", "overlap", out, rest)


@_alias("bench overhead")
@OUT_STEM
def overhead(rest: tuple[str, ...], out: Path | None) -> None:
    """Run `hpcdist bench overhead`."""
    _run_bench("train.overhead", "overhead", out, rest)


@_alias("bench kernels")
@OUT_STEM
@click.option("--min-bytes", type=BYTES, default="1MiB", help="Smallest array.")
@click.option("--max-bytes", type=BYTES, default="1GiB", help="Largest array.")
@click.option("--step-factor", type=click.IntRange(min=2), default=4, help="Factor between successive sizes.")
def kernels(rest: tuple[str, ...], out: Path | None, min_bytes: int, max_bytes: int, step_factor: int) -> None:
    """Run `hpcdist bench kernels` with the range of sizes written out as a list."""
    sizes = [size for power in range(64) if (size := min_bytes * step_factor**power) <= max_bytes]
    _run_bench("kernels.bench", "kernels", out, ["--sizes", ",".join(map(str, sizes)), *rest])


@_alias("bench gpu")
@OUT_STEM
@click.option("--paths", help="Device paths to measure.")
def device(rest: tuple[str, ...], out: Path | None, paths: str | None) -> None:
    """Run `hpcdist bench gpu`."""
    renamed = paths and ",".join(current_name(path.strip()) for path in paths.split(","))
    _run_bench("sweep.device", "gpu", out or Path("results/gpu/report"), [*_given(paths=renamed), *rest])


@_alias("bench checkpoints")
def checkpoints(rest: tuple[str, ...]) -> None:
    """Run `hpcdist bench checkpoints`."""
    _run("python -m hpcdist.checkpoint.benchmark.report", "bench", "checkpoints", *rest)


@_alias("bench crash")
def crash(rest: tuple[str, ...]) -> None:
    """Run `hpcdist bench crash`."""
    _run("python -m hpcdist.checkpoint.crash", "bench", "crash", *rest)


@_alias("sweep")
@click.option("--sizes", default="8,1KiB,16KiB,64KiB,256KiB,1MiB,4MiB,16MiB", help="Buffer sizes.")
@click.option("--seconds", default="2", help="Time limit for each algorithm and size.")
@click.option("--racks", type=click.IntRange(min=1), default=1, help="Treat this many blocks of ranks as nodes.")
@click.option("--out", help="Write the results to this JSON file.")
def awkward(rest: tuple[str, ...], sizes: str, seconds: str, racks: int, out: str | None) -> None:
    """Run `hpcdist sweep` on the ranks of the current job."""
    algorithms = f"{FLAT_ALGORITHMS},hierarchical" if racks > 1 else None
    given = _given(sizes=sizes, racks=racks, algorithms=algorithms, time_limit=seconds, json=out, format="wide")
    _run("python -m hpcdist.sweep.awkward", "sweep", *given, *rest)


@_alias("merge")
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="Also write the table to this file.")
def awkward_table(rest: tuple[str, ...], out: Path | None) -> None:
    """Run `hpcdist merge` on the files that `awkward` wrote."""
    printed = io.StringIO()
    try:
        with contextlib.redirect_stdout(printed):
            _run("python -m hpcdist.sweep.awkward.table", "merge", *rest)
    finally:
        click.echo(printed.getvalue(), nl=False)
        if out and printed.getvalue():
            out.write_text(printed.getvalue(), encoding="utf-8")


@_alias("bench algorithms --hosts")
@click.option("--ranks", default="5,6,7,8", help="Numbers of virtual hosts, with one rank each.")
@click.option("--out", default="results/network", help="Folder for the report.")
@click.option("--segment-bytes", help="Ignored: each plan chooses its segment size.")
def report(rest: tuple[str, ...], ranks: str, out: str, segment_bytes: str | None) -> None:
    """Run `hpcdist bench algorithms` on virtual hosts, with this environment's Open MPI as the library to compare."""
    if segment_bytes:
        click.echo("note: --segment-bytes is ignored; use hpcdist sweep --segment-bytes on the hosts", err=True)
    defaults = _given(
        sizes="8,1KiB,64KiB,256KiB,1MiB,4MiB,16MiB", algorithms=FLAT_ALGORITHMS, rounds=30, seconds=150, name="report"
    )
    with _this_environment() as folder:
        where = _given(ranks=0, hosts=ranks, out=out, environments=folder, peers="Open MPI")
        _run("hpcdist cluster report", "bench", "algorithms", *defaults, *where, *rest)


@contextlib.contextmanager
def _this_environment() -> Iterator[Path]:
    """Yield a folder for `--environments` in which `openmpi` is the running Python's environment."""
    with tempfile.TemporaryDirectory(prefix="hpcdist-") as folder:
        Path(folder, "openmpi").symlink_to(sys.prefix)
        yield Path(folder)
