"""Deprecated `python -m hpcdist.MODULE` entry points of an earlier release (commit ccea8a9), kept as aliases.

Each alias translates its old flags and runs the `hpcdist` subcommand that replaced it. Options that did not change are
passed on as they are.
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
OUT_STEM = click.option("--out", type=click.Path(path_type=Path), help="Write the report to PATH.json and PATH.md.")


def _alias(replacement: str, **settings: object) -> Callable[[Callable], click.Command]:
    """Return a decorator that turns a function into a hidden, deprecated alias of `hpcdist REPLACEMENT`.

    Command-line arguments that the alias does not declare are passed to the function's parameter `rest`.
    """

    def decorate(function: Callable) -> click.Command:
        function = click.argument("rest", nargs=-1, type=click.UNPROCESSED)(function)
        text = f"Deprecated: use `hpcdist {replacement}`, whose --help lists the other options."
        return click.command(context_settings=PASS_THROUGH | settings, help=text, hidden=True)(function)

    return decorate


def _run(old: str, *arguments: object) -> NoReturn:
    """Warn that the command `old` is deprecated, then run `hpcdist ARGUMENTS` and exit.

    The command runs in this process, because the process may be an MPI rank.
    """
    argv = [str(each) for each in arguments]
    show_deprecations()
    warn_deprecated(old, f"hpcdist {shlex.join(argv)}")
    sys.argv[1:] = argv  # reports record their command line
    main.main(argv, prog_name="hpcdist")


def _run_bench(program: str, name: str, stem: Path | None, rest: Sequence[object]) -> NoReturn:
    """Run `hpcdist bench NAME` in place of the deprecated `python -m hpcdist.PROGRAM`.

    The old `--out STEM` wrote STEM.json and STEM.md, whereas the new `--out` is a directory. If `stem` is given, those
    two files are still written.
    """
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
    """Convert keyword arguments to command-line words (`a_b=1` gives `--a-b 1`), leaving out those that are None."""
    pairs = ((f"--{name.replace('_', '-')}", value) for name, value in options.items() if value is not None)
    return [word for pair in pairs for word in pair]


@_alias("bench", allow_interspersed_args=False)
@click.option("--out", help="Folder for the report.")
@click.option("--environments", help="Folder with one Python environment for each MPI library to compare with.")
@click.option("--torch", help="A Python interpreter that has torch.")
@click.option("--peers", help="Comma-separated communication libraries to compare hpcdist with.")
def bench(rest: tuple[str, ...], out: str | None, **peers: str | None) -> None:
    """Run `hpcdist bench`, moving options such as --out from before the benchmark's name (old syntax) to after it."""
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
@click.option("--min-bytes", type=BYTES, default="1MiB", help="Size of the smallest array to benchmark, in bytes.")
@click.option("--max-bytes", type=BYTES, default="1GiB", help="Size of the largest array to benchmark, in bytes.")
@click.option("--step-factor", type=click.IntRange(min=2), default=4, help="Factor between successive array sizes.")
def kernels(rest: tuple[str, ...], out: Path | None, min_bytes: int, max_bytes: int, step_factor: int) -> None:
    """Run `hpcdist bench kernels`, converting the old --min-bytes, --max-bytes and --step-factor to --sizes."""
    sizes = [size for power in range(64) if (size := min_bytes * step_factor**power) <= max_bytes]
    _run_bench("kernels.bench", "kernels", out, ["--sizes", ",".join(map(str, sizes)), *rest])


@_alias("bench gpu")
@OUT_STEM
@click.option("--paths", help="Comma-separated methods of transferring GPU buffers to measure, such as staged.")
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
@click.option(
    "--sizes", default="8,1KiB,16KiB,64KiB,256KiB,1MiB,4MiB,16MiB", help="Comma-separated buffer sizes in bytes."
)
@click.option("--seconds", default="2", help="Time limit in seconds for each algorithm and size.")
@click.option(
    "--racks",
    type=click.IntRange(min=1),
    default=1,
    help="Split the ranks into this many consecutive groups, and treat each group as one node.",
)
@click.option("--out", help="Write the results to this JSON file.")
def awkward(rest: tuple[str, ...], sizes: str, seconds: str, racks: int, out: str | None) -> None:
    """Run `hpcdist sweep` in place of the deprecated `python -m hpcdist.sweep.awkward`, with that one's defaults."""
    algorithms = f"{FLAT_ALGORITHMS},hierarchical" if racks > 1 else None
    given = _given(sizes=sizes, racks=racks, algorithms=algorithms, time_limit=seconds, json=out, format="wide")
    _run("python -m hpcdist.sweep.awkward", "sweep", *given, *rest)


@_alias("merge")
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="Also write the table to this file.")
def awkward_table(rest: tuple[str, ...], out: Path | None) -> None:
    """Run `hpcdist merge` on sweep result files, in place of the deprecated `python -m hpcdist.sweep.awkward.table`."""
    printed = io.StringIO()
    try:
        with contextlib.redirect_stdout(printed):
            _run("python -m hpcdist.sweep.awkward.table", "merge", *rest)
    finally:
        click.echo(printed.getvalue(), nl=False)
        if out and printed.getvalue():
            out.write_text(printed.getvalue(), encoding="utf-8")


@_alias("bench algorithms --hosts")
@click.option(
    "--ranks", default="5,6,7,8", help="Comma-separated numbers of virtual hosts to benchmark, one rank per host."
)
@click.option("--out", default="results/network", help="Folder for the report.")
@click.option(
    "--segment-bytes", help="Ignored; the size of the messages that a transfer is split into is now automatic."
)
def report(rest: tuple[str, ...], ranks: str, out: str, segment_bytes: str | None) -> None:
    """Run `hpcdist bench algorithms` on virtual hosts, in place of the deprecated `hpcdist cluster report`.

    hpcdist is compared with the Open MPI that is installed in the current Python environment.
    """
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
    """Yield a temporary directory whose entry `openmpi` is a symlink to the current Python environment.

    Passed as `--environments`, it makes a benchmark use the Open MPI that is installed in this environment.
    """
    with tempfile.TemporaryDirectory(prefix="hpcdist-") as folder:
        Path(folder, "openmpi").symlink_to(sys.prefix)
        yield Path(folder)
