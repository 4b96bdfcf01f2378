"""`hpcdist bench calls`: blocking calls in the patterns that programs use, and plans, with default settings."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click

from hpcdist.tools.bench.allreduce import c_loop, peer_report
from hpcdist.tools.bench.allreduce.node import here
from hpcdist.tools.bench.allreduce.peer_report import PeerSelection
from hpcdist.tools.bench.allreduce.record import CALLS, AllreducePart, part_of
from hpcdist.tools.bench.allreduce.rounds import RANKS_HELP, Rounds, RoundSettings
from hpcdist.tools.bench.allreduce.task import (
    CALL,
    COLLECTIVES,
    FROM_C,
    LIBRARY,
    LOOP,
    OTHER_COLLECTIVES,
    PLAN,
    Link,
    Samples,
    Task,
    addressed,
)
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.launch import Hosts
from hpcdist.tools.bench.harness.peers import NAMES, Peer, PeerUnavailable, peer_of
from hpcdist.tools.bench.standalone.harness import PATTERNS
from hpcdist.tools.cluster import plan
from hpcdist.util.parameters import shell_words

PART = CALLS
SIZES = "64,4KiB,64KiB,1MiB,16MiB"
SECONDS = 300.0
MOST_RANKS = 1024
PATTERN_PAIRS = tuple((addressed(CALL, name), addressed(LIBRARY, name)) for name in PATTERNS)
OTHER_PAIRS = tuple((addressed(CALL, name), addressed(LIBRARY, name)) for name in OTHER_COLLECTIVES)
PAIRS = (
    *PATTERN_PAIRS,
    (LOOP, FROM_C),
    *OTHER_PAIRS,
    *((addressed(PLAN, name), addressed(CALL, name)) for name in COLLECTIVES),
)
SAMPLES = Samples(5, 21, 200, 2)
ON_HOSTS, CASE_SECONDS, LEAST_ROUNDS = Samples(2, 9, 20, 1), 0.3, 3


def cases(pairs: Sequence[tuple[str, str]], peer: Peer) -> tuple[str, ...]:
    """Return the operations in `pairs` to time with the library `peer`. Gloo runs only its own all-reduce."""
    if peer.mpi:
        return tuple(dict.fromkeys(case for pair in pairs for case in reversed(pair)))
    return tuple(addressed(LIBRARY, name) for name in PATTERNS)


def local_pairs(part: AllreducePart) -> tuple[tuple[str, str], ...]:
    """Return the pairs to time on this machine. If the C loop cannot be built, omit it and record why in `part`."""
    try:
        c_loop.compiled()
    except OSError as error:
        part.peers["C compiler"] = f"none that works, so no library was called from C ({error})"
        return tuple(pair for pair in PAIRS if FROM_C not in pair)
    return PAIRS


def _split_command(context: click.Context, option: click.Parameter, text: str | None) -> list[str]:
    argv = shell_words(option.opts[0], text or "")
    if argv and not shutil.which(argv[0]):
        raise click.BadParameter(f"{argv[0]} is not in PATH")
    return argv


def _begin_with_own_library(draft: Draft[AllreducePart]) -> tuple[AllreducePart, list[Peer]]:
    try:
        found = [peer_of(None, Path(sys.executable))]
    except PeerUnavailable as error:
        raise click.ClickException(str(error)) from None
    return peer_report.begin(draft, PART, found), found


def measure(
    draft: Draft[AllreducePart],
    asked: PeerSelection,
    sizes: tuple[int, ...],
    ranks: tuple[int, ...],
    hosts: tuple[int, ...],
    rate: int,
    rounds: int,
    seconds: float,
    name: str,
    launcher: Sequence[str],
    ranks_per_host: int,
) -> None:
    """Time everything on this machine for each count in `ranks`, and all-reduce's patterns on each count of `hosts`."""
    if any(ranks):
        part, found = _begin_with_own_library(draft) if launcher else asked.begin(draft, PART, NAMES)
        pairs = local_pairs(part)
        for count in filter(None, ranks):
            settings = RoundSettings(PART, count, rounds, rounds, seconds, pairs)
            here(draft, part, found, settings, sizes, SAMPLES, partial(cases, pairs), launcher=launcher)
    for count in filter(None, hosts):
        place = plan.format_rate(rate) + f", {ranks_per_host} ranks per host" * (ranks_per_host > 1)
        part, found = asked.begin(draft, part_of(PART, place, size := count * ranks_per_host), NAMES)
        pairs = PATTERN_PAIRS if ranks_per_host == 1 else (PATTERN_PAIRS[0], *OTHER_PAIRS)
        settings = RoundSettings(PART, size, rounds, min(LEAST_ROUNDS, rounds), seconds, pairs)
        task = Task(sizes, (), "", CASE_SECONDS, *ON_HOSTS, 0, Link(rate))
        run = partial(_on_hosts, draft, part, found, settings, task, place)
        draft.on_hosts(part, plan.network(count, rate), name, run)


def _on_hosts(
    draft: Draft[AllreducePart],
    part: AllreducePart,
    found: Sequence[Peer],
    asked: RoundSettings,
    task: Task,
    place: str,
    hosts: Hosts,
) -> None:
    hosts.name = place
    Rounds(draft, part, hosts, found, asked, task, partial(cases, asked.pairs)).run()


command = peer_report.peer_subcommand(
    PART,
    "Compare hpcdist's blocking calls with those of MPI libraries and Gloo, with default settings: all-reduce on one "
    "array, on many arrays, on temporaries and with changing counts. On this machine, also compare all-reduce with "
    "MPI_Allreduce called from C, the other collectives with mpi4py, and each plan with its blocking call.",
    measure,
    options.sizes(SIZES),
    options.numbers("--ranks", "2", RANKS_HELP, none=True, most=MOST_RANKS),
    click.option(
        "--launcher",
        metavar="COMMAND",
        callback=_split_command,
        help='Start the jobs on this machine with COMMAND -n RANKS, e.g. "srun --mpi=pmix". They then use only the MPI '
        "library of the current environment, instead of --peers.",
    ),
    options.numbers(
        "--hosts", "6", "Comma-separated numbers of virtual hosts; 0 runs no jobs on virtual hosts.", none=True
    ),
    options.integer(
        "--ranks-per-host",
        1,
        "Ranks on each virtual host. With several, all collectives are timed, but only one all-reduce pattern.",
        most=64,
    ),
    options.rate("1gbit"),
    options.rounds(
        5, "Measurement rounds. On virtual hosts, a size stops after round 3 if it exceeds its time budget."
    ),
    options.seconds(SECONDS, "Approximate time budget in seconds per rank or host count."),
    options.NAME,
)
