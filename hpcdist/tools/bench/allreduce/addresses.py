"""`hpcdist bench addresses`: how a buffer's offset within a memory page affects all-reduce time on 2 local ranks."""

from __future__ import annotations

from hpcdist.tools.bench.allreduce import peer_report
from hpcdist.tools.bench.allreduce.node import here
from hpcdist.tools.bench.allreduce.peer_report import PeerSelection
from hpcdist.tools.bench.allreduce.record import AllreducePart
from hpcdist.tools.bench.allreduce.rounds import LEAST_ROUNDS, ROUNDS_HELP, RoundSettings
from hpcdist.tools.bench.allreduce.task import ADDRESSED, ADDRESSES, AUTO, LIBRARY, Samples, addressed
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.peers import MPIS

PART = "addresses"
SIZES = "8,1KiB,4KiB,64KiB,256KiB,1MiB,4MiB,16MiB,64MiB,256MiB"
RANKS = 2
SECONDS = 1800.0
PAIRS = tuple((addressed(AUTO, name), addressed(LIBRARY, name)) for name in ADDRESSES)
SAMPLES = Samples(3, 21, 50, 1)


def measure(
    draft: Draft[AllreducePart], asked: PeerSelection, sizes: tuple[int, ...], rounds: int, seconds: float
) -> None:
    """Time hpcdist and `MPI_Allreduce` with buffers at several offsets within a memory page.

    The jobs run on 2 local ranks, with each MPI library in turn.
    """
    part, found = asked.begin(draft, PART, MPIS)
    effort = RoundSettings(PART, RANKS, rounds, min(LEAST_ROUNDS, rounds), seconds, PAIRS)
    here(draft, part, found, effort, sizes, SAMPLES, lambda peer: tuple(ADDRESSED))


command = peer_report.peer_subcommand(
    PART,
    "Compare hpcdist with MPI_Allreduce at different buffer offsets within a memory page, on 2 local ranks.",
    measure,
    options.sizes(SIZES),
    options.rounds(11, ROUNDS_HELP),
    options.seconds(SECONDS),
)
