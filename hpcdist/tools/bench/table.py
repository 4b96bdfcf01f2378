"""`hpcdist bench table`: write the pages of stored reports again."""

from __future__ import annotations

from pathlib import Path

import click

from hpcdist.tools.bench.harness.report import Stored
from hpcdist.util.parameters import reported


@click.command()
@click.option(
    "--out",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default="results/bench",
    help="Directory with the JSON files of benchmarks.",
)
@reported(OSError, ValueError)
def command(out: Path) -> None:
    """Write the Markdown of each report in a directory again, from its JSON file."""
    files = sorted(out.glob("*.json"))
    if not files:
        raise click.ClickException(f"{out} has no report's JSON file; run a benchmark with this --out first")
    for file in files:
        Stored.read(file).write_page(file.with_suffix(".md"))
        click.echo(f"wrote {file.with_suffix('.md')}", err=True)
