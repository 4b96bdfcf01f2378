"""`hpcdist timeline`: explain a run that HPCDIST_TIMELINE has recorded."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

import click

from hpcdist.timeline.clocks import align
from hpcdist.timeline.events import RankEvents, Timeline
from hpcdist.timeline.figure import draw
from hpcdist.timeline.launches import Launch, launches_in
from hpcdist.timeline.stretches import condensed
from hpcdist.timeline.summary import summarize
from hpcdist.timeline.text import in_words
from hpcdist.timeline.trace import write_trace
from hpcdist.util.atomic_files import replacing
from hpcdist.util.parameters import reported
from hpcdist.util.recorder import VARIABLE
from hpcdist.util.sizes import abridged, plural
from hpcdist.util.text_files import printable, printable_lines

MOST_EVENTS = 4_000_000  # spans of all ranks together, and as many details
SHOWN_LAUNCHES = 10
NO_RECORD = "it was killed, is still running, or could not write"
NOT_ENDED = "they were killed, are still running, or could not write"


def _warn(text: str) -> None:
    click.echo(printable(f"hpcdist: {text}"), err=True)


def _choose(path: Path) -> tuple[Launch, bool]:
    """Return the launch that has written the file `path`, and whether it is the newest. Print any others.

    In a folder, that is the newest launch of those with a record and the most ranks. It does not stand in for a rerun
    without a record, but neither a job that began beside it nor a script that is still running is a rerun.
    """
    folder = path if path.is_dir() else path.parent
    launches = launches_in(folder, _warn)
    recorded = [launch for launch in launches if launch.files]
    wanted = [each for each in recorded if path == folder or any(path == file.path for file in each.files.values())]
    chosen = max(reversed(wanted), key=lambda launch: launch.size, default=None)
    jobs = [launch for launch in launches if launch.files or not (recorded and launch.is_living_script)]
    if path == folder and jobs and not jobs[-1].files:
        problem = f"the newest launch in {folder} ({_describe(jobs[-1])}) has left no record: {NO_RECORD}"
        if jobs[-1].began > max((launch.last_write for launch in recorded), default=0):
            advice = ["To explain an earlier launch, name its file:", *_listed(recorded)] if recorded else []
            raise ValueError(printable_lines(problem, *advice))
        _warn(problem)
    if not chosen:
        raise _no_events(path)
    is_newest = chosen is launches[-1]
    if len(launches) > 1:
        which = _describe(chosen) if is_newest else f"{_describe(chosen)}, which is not the newest"
        heading = f"This is the launch of {which}. To explain another, name its file:"
        click.echo(printable_lines(heading, *_listed([each for each in launches if each is not chosen])))
    if chosen.unended:
        _warn(f"ranks without a record of their end: {abridged(sorted(chosen.unended), 16)}; {NOT_ENDED}")
    return chosen, is_newest


def _no_events(path: Path) -> ValueError:
    setting = f"{VARIABLE}={shlex.quote(str(path if path.is_dir() else path.parent))}"
    return ValueError(f"{path} has no recorded events; run a program that uses hpcdist with {setting}")


def _timeline_of(launch: Launch, path: Path) -> Timeline:
    ranks = [*_ranks_of(launch)]
    if not any(len(rank.events) for rank in ranks):
        raise _no_events(path)
    result = Timeline(ranks)
    align(result)
    return result


def _ranks_of(launch: Launch) -> Iterator[RankEvents]:
    for _, file in sorted(launch.files.items()):
        try:
            record = file.read()
        except ValueError as error:
            _warn(str(error))
        else:
            yield condensed(record, MOST_EVENTS // len(launch.files))


def _describe(launch: Launch) -> str:
    return f"{plural(launch.size, 'rank')}, from {time.strftime('%F %T', time.localtime(launch.began / 1e9))}"


def _listed(launches: list[Launch]) -> Iterator[str]:
    for launch in launches[-SHOWN_LAUNCHES:]:
        yield f"  {launch.files[min(launch.files)].path if launch.files else 'no record'}: {_describe(launch)}"
    if len(launches) > SHOWN_LAUNCHES:
        yield f"  and {len(launches) - SHOWN_LAUNCHES} earlier ones"


@click.command()
@click.argument("folder", type=click.Path(exists=True, path_type=Path))
@reported(OSError)
def timeline(folder: Path) -> None:
    """Explain a run that was recorded with HPCDIST_TIMELINE=FOLDER.

    Prints where its time has gone, and writes timeline.json for Perfetto, timeline.png and summary.json to FOLDER. Of
    several launches, it takes the newest with the most ranks; for another, name one of its files in place of FOLDER.

    Files: each rank writes its latest 130,000 messages and sums (15 MiB) to rank-N.npz, or to rank-N.2.npz and so on if
    that exists. It writes at exit, at a stop or SIGTERM, and when the watchdog reports a hang. Until its last write, it
    has a file rank-*.started. If the newest launch has left only those, this command fails, or warns if that launch
    began during a recorded one. It reads the latest 4 million spans, and corrects clocks that a message contradicts.

    Recorded: calls, plans and hpcdist.explicit have each message and sum. Codecs, libraries, DistributedOptimizer, the
    PyTorch backend, checkpoints and the parts of the trainer's step have one span per call. A message lasts from its
    posting until the rank sees it complete. On a GPU, a rank arrives at a call when its input is ready, and sums and
    copies have the host's times. With the package nvtx, collectives are also NVTX ranges for Nsight Systems, which
    slows small blocking calls.

    Your own all-reduce function has its point-to-point calls on its communicator and on those derived from it. It gets
    a subclass of mpi4py's communicator, which pickles a sent object twice. Its collectives, messages on MPI.COMM_WORLD
    and MPI.Prequest.Startall are not recorded. After MPI.Request.Waitall and its relatives, a message lasts until the
    function's next message or its end. A receive then has its buffer's size (0 if pickled), and no arrow if it is from
    ANY_SOURCE. A matched probe stands for its receive. A step is one exchange: at most one send and one receive.

    The report names a rank if its own work or loader has delayed the others for 5 % of the run, and takes that much
    longer than the fastest rank's. It names a link that takes 4 times as long as the faster ones and so loses 5 % of
    the run, which needs more than two hosts. Without an optimizer of hpcdist, each collective counts as a step. The
    figure shows at most 16 ranks, the late ones first.

    Of a sweep, it lists the four costliest sizes of each algorithm, without calibration and checks. auto and call:
    count under the algorithm that they run, and the baselines as own work. Record only a few sizes, and take the times
    from a sweep that does not record. In a training study, rank 0 can be late because it writes the results.

    Account: own work in the trainer's model lasts until its GPU kernels have ended, and includes any loader other than
    the trainer's and run.enumerate. Other communication covers other collectives, libraries, your own function and the
    check of a call. Checkpoints include waiting for a rank that saves, and the rest of hpcdist includes later set-up.
    Recording adds no message and no GPU synchronization.
    """
    launch, is_newest = _choose(folder)
    recorded = _timeline_of(launch, folder)
    folder = folder if folder.is_dir() else folder.parent
    summary = summarize(recorded)
    summary["launch"] = {"began": launch.began / 1e9, "is_newest": is_newest, "unended_ranks": sorted(launch.unended)}
    click.echo(printable_lines(*in_words(summary)))
    path = folder / "summary.json"
    if path.exists() and b'"late_rank"' not in path.read_bytes():  # such as that of `hpcdist train`
        path = folder / "timeline-summary.json"
    with replacing(path) as draft:
        draft.write_text(json.dumps(summary, indent=1) + "\n")
    extent = "" if write_trace(recorded, folder / "timeline.json") else " (the latest events)"
    draw(recorded, folder / "timeline.png", [row["rank"] for row in summary["late_ranks"]])
    click.echo(f"Wrote timeline.json{extent}, timeline.png and {path.name} to {folder}")
