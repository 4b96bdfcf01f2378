"""`hpcdist bench experts`: its options and its tables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from msgspec import field

from hpcdist.bench.harness import options, page, saved
from hpcdist.bench.harness.draft import Draft, Kind
from hpcdist.bench.harness.jobs import OURS as HERE
from hpcdist.bench.harness.jobs import everywhere
from hpcdist.bench.harness.peers import GLOO, Missing, peer_of
from hpcdist.util.sampling import Spread

# Ways to experts and back
OURS, MESSAGES, PLAIN, PIECES = "hpcdist", "hpcdist, in messages", "MPI_Alltoallv", "MPI_Alltoallv, in pieces"
PRIVATE, GLOO_PIECES = "hpcdist, ordinary arrays", "Gloo, in pieces"
WAYS = (OURS, PRIVATE, MESSAGES, PLAIN, PIECES, GLOO, GLOO_PIECES)
STALE, REPAIRED, ANEW = "as they lie", "repaired", "placed anew"

EXPLANATION = """\
Tokens travel to the experts that they chose, and come back as one weighted sum; experts return what they get. hpcdist
sends a token once to each node, whose ranks share memory: experts have their inputs there (`Batch.shared`), or in
ordinary arrays. In messages it sends one to each rank. All-to-alls send a copy for each expert, put rows in order with
`numpy.take`, and take sums by our loops. Each expert gets its tokens in one piece, as a matrix product wants them; "in
pieces" it gets one from each rank, which saves two copies. Times are those of the slowest rank, with all that it takes
to know who goes where. Medians over rounds, and the range of the middle 80 %. "Sent" are the copies of a token that
leave its rank in messages on the way there; with each of ours go 8 bytes for each expert that the token has chosen.
"""
PLACED = """\
Copies of experts were placed for a load, which then drifted. The load of the busiest GPU over the mean, in the mean
over layers: as the copies lie, with few of them changed, and placed anew. In brackets, how many of the slots that
changes.
"""


class Found(saved.Row):
    """One workload.

    Attributes:
        workload: Its name.
        seconds: Way -> there and back.
        ratio: Way -> its time over ours, by round.
        sent: Way -> copies of a token that leave its rank on the way there, in the mean.
        least: Way -> to how many other nodes, or ranks, a token must get.
        wrong: Way -> elements of the sums, on all ranks.
    """

    workload: str
    seconds: dict[str, Spread]
    ratio: dict[str, Spread]
    sent: dict[str, float]
    least: dict[str, float]
    wrong: dict[str, int]

    def problems(self) -> list[str]:
        """Wrong elements, and more copies than there need be."""
        wrong = [f"{self.workload}: {count} elements by {way}" for way, count in self.wrong.items() if count]
        many = [way for way, least in self.least.items() if self.sent[way] > least]
        return wrong + [f"{self.workload}: {self.sent[way]:.3f} copies of a token sent by {way}" for way in many]


class Placed(saved.Row):
    """A load that drifted.

    Attributes:
        load: How it is distributed over experts.
        drift: Standard deviation of the logarithm of each expert's change.
        busiest: Placement -> the load of the busiest GPU, over the mean.
        changed: Placement -> part of the slots.
    """

    load: str
    drift: float
    busiest: dict[str, float]
    changed: dict[str, float]


class Part(saved.Part):
    """A number of ranks, or of hosts."""

    rows: list[Found] = field(default_factory=list)
    placed: list[Placed] = field(default_factory=list)


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """The report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        ways = [way for way in WAYS if part.rows and way in part.rows[0].seconds]
        body += [f"## {name}", "", *page.rows(("experts chosen", *ways, "sent", "over ours"), _lines(part.rows, ways))]
    placed = next((part.placed for part in reversed(report.parts.values()) if part.placed), [])
    if placed:
        head = ("load", "drift", *placed[0].busiest)
        body += ["## Experts placed for a load that drifts", "", PLACED, *page.rows(head, _placed(placed))]
    return page.page("Tokens to experts and back", report, body, "Every element of every sum was right.")


def _lines(rows: Sequence[Found], ways: Sequence[str]) -> Iterator[list[str]]:
    for row in rows:
        took = [f"{page.milliseconds(row.seconds[way])} ms" for way in ways]
        others = [way for way in ways if way in row.ratio]
        sent = ", ".join(f"{row.sent[way]:.2f}" for way in ways)
        yield [row.workload, *took, sent, ", ".join(f"{row.ratio[way].median:.2f}" for way in others)]


def _placed(rows: Sequence[Placed]) -> Iterator[list[str]]:
    for row in rows:
        found = [f"{busiest:.3f} ({100 * row.changed[way]:.1f} %)" for way, busiest in row.busiest.items()]
        yield [row.load, f"{100 * row.drift:.0f} %", *found]


KIND = Kind("experts", "experts", Part, text)


def measure(
    draft: Draft[Part],
    torch: Path | None,
    ranks: tuple[int, ...],
    hosts: tuple[int, ...],
    rate: int,
    name: str,
    **asked: Any,
) -> None:
    """A job for each number of ranks, then for each number of hosts."""
    try:
        peer = peer_of(GLOO, torch) if torch else HERE
    except Missing as why:
        raise click.ClickException(f"no PyTorch: {why}") from why
    everywhere(draft, "hpcdist.bench.experts.ranks", asked, ranks, hosts, rate, name, peer=peer)


command = options.verb(
    KIND,
    "experts",
    "Tokens to experts on other ranks and back, beside all-to-alls; and experts placed for loads that drift.",
    measure,
    click.option("--torch", type=click.Path(path_type=Path), help="A Python that has torch, to measure Gloo, too."),
    click.option("--tokens", type=click.IntRange(1), default=2048, show_default=True, help="Of each rank."),
    click.option("--width", type=click.IntRange(1), default=1024, show_default=True, help="Elements of a token."),
    click.option("--experts", type=click.IntRange(1), default=16, show_default=True, help="On all ranks together."),
    click.option("--top-k", type=click.IntRange(1), default=4, show_default=True, help="Experts of a token."),
    options.numbers("--ranks", "2,4", "Numbers of ranks on this machine; 0 for none.", none=True),
    options.numbers("--hosts", "0", "Numbers of virtual hosts, with a rank on each; 0 for none.", none=True),
    options.rate("1gbit"),
    options.rounds(15, "At most, of each workload."),
    options.seconds(60, "Seconds, about so many for each number of ranks."),
    options.NAME,
)
