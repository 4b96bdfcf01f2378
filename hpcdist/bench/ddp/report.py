"""`hpcdist bench ddp`: its options and its table."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from msgspec import field

from hpcdist.bench.harness import options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.bench.harness.jobs import everywhere
from hpcdist.bench.harness.peers import GLOO, Missing, peer_of
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

OURS, DDP, ALONE = "hpcdist", "DistributedDataParallel", "no messages"  # ways to take a step
ROUNDING = 1e-3  # how far losses may be apart, relative to them, after so many steps: sums are taken in another order

EXPLANATION = """\
Each process trains the same model in both ways in turn, on samples of its own; a step ends when the optimizer has
stepped on the slowest rank. DistributedDataParallel runs over Gloo, with gradients that are views of its buckets.
"No messages" is the same step of each rank by itself. Medians over rounds, and the range of the middle 80 %.
"""


class Found(saved.Row):
    """Steps of one model.

    Attributes:
        model: Its name.
        nbytes: Of its gradients.
        seconds: Way -> of a step on the slowest rank.
        ratio: Ours over DistributedDataParallel's, by round.
        apart: The most by which losses of the two ways differed in the first steps, relative to them.
    """

    model: str
    nbytes: int
    seconds: dict[str, Spread]
    ratio: Spread
    apart: float

    def problems(self) -> list[str]:
        """Losses that are not the same."""
        return [f"{self.model}: losses differ by {self.apart:.2g} of them"] if not self.apart < ROUNDING else []


class Part(saved.Part):
    """A number of ranks, or of hosts."""

    rows: list[Found] = field(default_factory=list)


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """The report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        body += [f"## {name}", "", *page.rows(HEAD, _lines(part.rows))]
    return page.page("PyTorch models, beside DistributedDataParallel", report, body, "All losses were the same.")


HEAD = ("model", "gradients", ALONE, DDP, OURS, "our time over theirs")


def _lines(rows: Sequence[Found]) -> Iterator[list[str]]:
    for row in rows:
        took = [f"{1e3 * row.seconds[way].median:.4g} ms" for way in (ALONE, DDP, OURS)]
        ratio = f"{row.ratio.median:.2f} ({row.ratio.low:.2f} to {row.ratio.high:.2f})"
        yield [row.model, format_bytes(row.nbytes), *took, ratio]


KIND = Kind("ddp", "ddp", Part, text)


def measure(
    draft: Draft[Part], torch: Path, ranks: tuple[int, ...], hosts: tuple[int, ...], rate: int, name: str, **asked: Any
) -> None:
    """A job for each number of ranks, then for each number of hosts."""
    try:
        peer = peer_of(GLOO, torch)
    except Missing as why:
        raise click.ClickException(f"no PyTorch: {why}") from why
    everywhere(draft, "hpcdist.bench.ddp.ranks", asked, ranks, hosts, rate, name, peer=peer)


command = options.verb(
    KIND,
    "ddp",
    "PyTorch models by hpcdist.adapters.torch beside DistributedDataParallel over Gloo.",
    measure,
    options.TORCH,
    options.numbers("--ranks", "2", "Numbers of ranks on this machine; 0 for none.", none=True),
    options.numbers("--hosts", "4", "Numbers of virtual hosts, with a rank on each; 0 for none.", none=True),
    options.rate("1gbit"),
    options.rounds(15, "At most, of each model."),
    options.seconds(60, "Seconds, about so many for each number of ranks."),
    options.NAME,
)
