"""`hpcdist export`: convert sweep results into a tuning file for Open MPI, MPICH or UCC, without starting MPI."""

from __future__ import annotations

from pathlib import Path

import click

from hpcdist.sweep.export import mpich_json, openmpi, ucc
from hpcdist.sweep.export.table import summary, table
from hpcdist.sweep.merge import REPORT, collect
from hpcdist.util import atomic_files
from hpcdist.util.parameters import reported

FORMATS = {
    "openmpi-classic": openmpi.CLASSIC,
    "openmpi-json": openmpi.JSON,
    "mpich-json": mpich_json.FORMAT,
    "ucc": ucc.FORMAT,
}


@click.command()
@click.argument("sweeps", nargs=-1, required=True, type=REPORT)
@click.option("--format", "name", type=click.Choice(list(FORMATS)), required=True, help="Format of the tuning file.")
@click.option(
    "-o", "--out", type=click.Path(dir_okay=False, path_type=Path), required=True, help="Tuning file to write."
)
@click.option("--nodes", type=click.IntRange(min=1), help="Use only results measured on this number of nodes.")
@click.option(
    "--base",
    type=REPORT,
    help="With --format mpich-json: an existing MPICH selection file, whose rules are kept wherever nothing was "
    "measured.  [default: the table built into the library]",
)
@reported(OSError, ValueError)
def export(sweeps: tuple[Path, ...], name: str, out: Path, nodes: int | None, base: Path | None) -> None:
    """Write a tuning file for an MPI library from the --json files of sweeps with --library-algorithms.

        hpcdist run -n 4 -- hpcdist sweep --library-algorithms --json sweep.json

        hpcdist export sweep.json --format openmpi-classic -o rules.conf

    With this file, the library uses its fastest all-reduce algorithm in any MPI program, without hpcdist. Rank counts
    that were not measured keep the library's own choice. openmpi-json requires Open MPI 6 or newer. ucc translates
    measurements made with Open MPI or MPICH to UCC's algorithms.

    openmpi-json and ucc have not been tested with their libraries. No library has been measured with in-network
    reduction.
    """
    form = FORMATS[name]
    if base and not form.has_base:
        raise click.UsageError(f"--base requires --format mpich-json, got {name}")
    _, records, _ = collect(sweeps)
    try:
        chosen = table(records, form, nodes)
    except ValueError as error:
        raise ValueError(f"{', '.join(map(str, sweeps))}: {error}") from None
    atomic_files.write_text(out, form.write(chosen, base))
    baseline = records if form.maker else []  # speed-ups measured with one library do not apply to another
    for line in [*summary(chosen, baseline, nodes), "To use the file, set:", *form.use(out)]:
        click.echo(line)
