"""The `hpcdist bench crash` command, which kills training runs at random moments and reports on their checkpoints."""

from __future__ import annotations

import tempfile
from pathlib import Path

import click

from hpcdist.tools.bench.crash import job
from hpcdist.tools.bench.crash.chain import run
from hpcdist.tools.bench.crash.job import EVERY, Job, JobError
from hpcdist.tools.bench.crash.record import CrashSection, text
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft, ReportKind

KIND = ReportKind("crash", "checkpoints", CrashSection, text)


def measure(
    draft: Draft[CrashSection],
    trials: int,
    each_setting: int,
    only: str,
    seed: int,
    ranks: int,
    writers: int,
    scratch: Path | None,
) -> None:
    """Run the crash test once per selected set of `hpcdist train` flags.

    The report being written (`draft`) is saved whenever a repeatedly killed training run completes.
    """
    draft.config["every"] = EVERY
    wanted = [((), trials), *((settings, each_setting) for settings in job.each_setting() if each_setting)]
    named = {" ".join(settings) or "crash": (settings, number) for settings, number in wanted}
    for name, (settings, number) in named.items():
        if only not in name:
            continue
        part = draft.start_here(name)
        part.config = {**draft.config, "trials": number}

        def written(part: CrashSection = part) -> None:
            click.echo(f"{len(part.rows)} trials, {part.seconds:.0f} s, {len(part.problems())} problems", err=True)
            draft.write()

        try:
            # Ranks that are still exiting may create files while the directory is being removed.
            with tempfile.TemporaryDirectory(prefix="hpcdist-", dir=scratch, ignore_cleanup_errors=True) as folder:
                run(part, Job(ranks, writers, Path(folder), settings), written)
        except JobError as error:
            part.wrong.append(str(error))


command = options.subcommand(
    KIND,
    "crash",
    "Kill training runs at random moments, resume them, and verify their checkpoints and logs.",
    measure,
    options.integer("--trials", 300, "Number of kills with the default training settings."),
    options.integer(
        "--each-setting",
        0,
        "Kills in addition to --trials, made for each single optimizer, learning-rate policy, precision and "
        "gradient compression codec.",
        least=0,
    ),
    click.option(
        "--only",
        default="",
        show_default=False,
        help="Test only the --each-setting configurations whose flags contain this text, e.g. codec.  [default: all]",
    ),
    click.option("--seed", type=int, default=0, help="Random seed that selects which ranks are killed, and when."),
    options.integer("--ranks", 4, "Number of ranks of the training run."),
    options.integer("--writers", 4, "Number of ranks that write checkpoint shards."),
    options.path(
        "--scratch",
        None,
        "Directory for the training runs' temporary files.  [default: the system's temporary directory]",
        file_okay=False,
        exists=True,
    ),
)
