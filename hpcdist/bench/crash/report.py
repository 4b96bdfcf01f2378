"""`hpcdist bench crash`: a few hundred trials, and a report of them."""

from __future__ import annotations

import tempfile
from pathlib import Path

import click

from hpcdist.bench.crash import job
from hpcdist.bench.crash.chain import run
from hpcdist.bench.crash.job import EVERY, Job, JobError
from hpcdist.bench.crash.record import Part, text
from hpcdist.bench.harness import options
from hpcdist.bench.harness.draft import Draft, Kind

KIND = Kind("crash", "checkpoints", Part, text)


def measure(
    draft: Draft[Part],
    trials: int,
    each_setting: int,
    only: str,
    seed: int,
    ranks: int,
    writers: int,
    scratch: Path | None,
) -> None:
    """All trials; those of a run are kept when it is complete."""
    draft.config["every"] = EVERY
    wanted = [((), trials), *((settings, each_setting) for settings in job.each_setting() if each_setting)]
    named = {" ".join(settings) or "crash": (settings, number) for settings, number in wanted}
    for name, (settings, number) in named.items():
        if only not in name:
            continue
        part = draft.start_here(name)
        part.config = {**draft.config, "trials": number}

        def written(part: Part = part) -> None:
            click.echo(f"{len(part.rows)} trials, {part.seconds:.0f} s, {len(part.problems())} problems", err=True)
            draft.write()

        try:
            # Ranks that have just been killed may still add to the folder when it is removed.
            with tempfile.TemporaryDirectory(prefix="hpcdist-", dir=scratch, ignore_cleanup_errors=True) as folder:
                run(part, Job(ranks, writers, Path(folder), settings), written)
        except JobError as error:
            part.wrong.append(str(error))


command = options.verb(
    KIND,
    "crash",
    "Kill training runs at random moments, resume them, and see that nothing is lost.",
    measure,
    click.option("--trials", type=click.IntRange(min=1), default=300, show_default=True, help="How many kills."),
    click.option(
        "--each-setting",
        type=click.IntRange(min=0),
        default=0,
        show_default=True,
        help="Then, so many kills of runs with each optimizer, policy, precision and codec.",
    ),
    click.option("--only", default="", help="Runs whose flags have this text, such as codec.  [default: all]"),
    click.option("--seed", type=int, default=0, show_default=True, help="Chooses victims and moments."),
    click.option("--ranks", type=click.IntRange(min=1), default=4, show_default=True, help="Of the run."),
    click.option("--writers", type=click.IntRange(min=1), default=4, show_default=True, help="Of its checkpoints."),
    click.option(
        "--scratch",
        type=click.Path(file_okay=False, exists=True, path_type=Path),
        help="Where the runs have their folders, which are removed; by default where temporary files belong.",
    ),
)
