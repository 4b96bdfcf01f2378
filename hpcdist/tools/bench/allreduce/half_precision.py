"""`hpcdist bench halves`: all-reduce throughput of float16 and bfloat16 relative to float32, on large buffers."""

from __future__ import annotations

from hpcdist.tools.bench.allreduce import peer_report
from hpcdist.tools.bench.allreduce.node import here
from hpcdist.tools.bench.allreduce.peer_report import PeerSelection
from hpcdist.tools.bench.allreduce.record import AllreducePart
from hpcdist.tools.bench.allreduce.rounds import RoundSettings
from hpcdist.tools.bench.allreduce.task import HALVES, KINDS, ORDINARY, REGISTERED, Samples
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.peers import MPIS

PART = "halves"
SIZES = "16MiB,64MiB,256MiB"  # float32 buffer sizes; half-precision buffers have the same element count
RANKS, SECONDS = 2, 300.0
PAIRS = tuple((f"float32, {kind}", f"{half}, {kind}") for kind in (ORDINARY, REGISTERED) for half in HALVES)
SAMPLES = Samples(3, 11, 4, 1)


def measure(
    draft: Draft[AllreducePart], asked: PeerSelection, sizes: tuple[int, ...], rounds: int, seconds: float
) -> None:
    """Measure hpcdist with float32, float16 and bfloat16 on 2 ranks of each MPI library."""
    part, found = asked.begin(draft, PART, MPIS)
    here(
        draft,
        part,
        found,
        RoundSettings(PART, RANKS, rounds, rounds, seconds, PAIRS),
        sizes,
        SAMPLES,
        lambda _: tuple(KINDS),
    )


command = peer_report.peer_subcommand(
    PART,
    "Compare the all-reduce throughput of float16 and bfloat16 with float32, on 2 local ranks.",
    measure,
    options.sizes(SIZES),
    options.rounds(11, "Number of times that the measurements are repeated at each buffer size."),
    options.seconds(SECONDS),
)
