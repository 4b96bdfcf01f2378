"""Kill training runs at random moments, resume them, and compare their checkpoints and logs with uninterrupted ones."""

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click
from support.crash import chain
from support.crash.job import Job, JobError

from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.policy import POLICIES
from hpcdist.optim.precision import TYPES
from hpcdist.sgd.reduction.methods import METHODS

RANKS = 4  # each also writes a shard


def each_setting() -> Iterator[tuple[str, ...]]:
    """Yield sets of `hpcdist train` flags that cover every optimizer, learning-rate policy, precision and codec.

    The sets also vary optimizer sharding and gradient accumulation. The last set enables the shadow rank, an extra rank
    that receives the reduced gradients and writes the checkpoints.
    """
    for number in range(max(map(len, (OPTIMIZERS, POLICIES, TYPES)))):
        optimizer, policy, precision = ([*names][number % len(names)] for names in (OPTIMIZERS, POLICIES, TYPES))
        split = ("--shard-optimizer",) if number % 2 else ()
        parts = ("--accumulate", "2") if number % 4 > 1 else ()
        yield ("--optimizer", optimizer, "--lr-schedule", policy, "--precision", precision, *split, *parts)
    for number, codec in enumerate(METHODS):
        optimizer, precision = ([*names][number % len(names)] for names in (OPTIMIZERS, TYPES))
        yield ("--codec", codec, "--optimizer", optimizer, "--precision", precision)
    yield ("--shadow",)


def problems_of(settings, kills, seed):
    # Ranks that are still exiting may create files while the directory is being removed.
    with tempfile.TemporaryDirectory(prefix="hpcdist-", ignore_cleanup_errors=True) as folder:
        try:
            return chain.run(Job(RANKS, RANKS, Path(folder), settings), kills, seed).problems()
        except JobError as error:
            return [str(error)]


@click.command(help=__doc__)
@click.option("--trials", type=click.IntRange(0), default=300, help="Kills with the default training settings.")
@click.option("--each-setting", "each", type=click.IntRange(0), default=6, help="Kills with each other setting.")
@click.option("--only", default="", help="Test only the settings whose flags contain this text, such as codec.")
@click.option("--seed", type=int, default=0, help="Selects which processes are killed, and when.")
def main(trials, each, only, seed):
    has_failed = False
    for settings, kills in {(): trials, **dict.fromkeys(each_setting(), each)}.items():
        name = " ".join(settings) or "default settings"
        if kills and only in name:
            problems = problems_of(settings, kills, seed)
            click.echo("\n".join([f"{name}: {kills} kills, {len(problems)} problems", *problems]))
            has_failed |= bool(problems)
    sys.exit(int(has_failed))


if __name__ == "__main__":
    main()
