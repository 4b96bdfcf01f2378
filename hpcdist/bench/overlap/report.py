"""`hpcdist bench overlap`: its options, its rows, its tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import click

from hpcdist.algorithms import check
from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Kind
from hpcdist.util.parameters import Parsed
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import BYTES, format_bytes

SIZES = "256KiB,1MiB,4MiB,16MiB"
OURS, LIBRARY, WORK = "ours alone", "MPI_Iallreduce alone", "work alone"

EXPLANATION = """\
float32; work of one thread on each rank, about as long as the all-reduce. Share of the shorter of the two that was
hidden: 100 % if both together take as long as the longer one, 0 % if one comes after the other, less if they get in
each other's way. Median over rounds, and the range of the middle 80 %; in the second row the milliseconds that it took.
"""


class Found(saved.Row):
    """What was found at one size.

    Attributes:
        nbytes: Of the buffer.
        algorithm: Of ours.
        products: Of work.
        seconds: Case -> of the slowest rank.
        hidden: Way -> share of the shorter one, of the all-reduce and the work, that was hidden, by round.
        wrong: Elements, on all ranks.
    """

    nbytes: int
    algorithm: str
    products: int
    seconds: dict[str, Spread]
    hidden: dict[str, Spread]
    wrong: int

    def problems(self) -> list[str]:
        """Wrong elements."""
        return [f"{format_bytes(self.nbytes)}: {self.wrong} elements"] if self.wrong else []


Part = saved.Part[Found]


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}", ""]
    yield from page.rows(["", *(format_bytes(each.nbytes) for each in part.rows)], _lines(part.rows))


def _lines(found: Sequence[Found]) -> Iterator[list[str]]:
    yield ["algorithm", *(each.algorithm for each in found)]
    yield ["rounds", *(str(each.seconds[WORK].count) for each in found)]
    for name in found[0].seconds:
        took = [f"{1e3 * each.seconds[name].median:.3g} ms" for each in found]
        if name in found[0].hidden:
            yield [name, *(page.percent(each.hidden[name]) for each in found)]
        yield ["" if name in found[0].hidden else name, *took]


text = page.by_part(
    "How much of an all-reduce is hidden", EXPLANATION, _section, "Every element of every result was right."
)
KIND = Kind("overlap", "overlap", Part, text)

command = jobs.verb(
    KIND,
    "hpcdist.bench.overlap.ranks",
    "How much of an all-reduce is hidden behind its caller's work: by calls, by a thread, by the MPI library.",
    options.sizes(SIZES),
    click.option(
        "--algorithm",
        type=Parsed("name", lambda text: text if text == "auto" else check(text)),
        default="auto",
        show_default=True,
        help="Of ours.",
    ),
    click.option("--segment-bytes", type=BYTES, help="Of a pipeline segment."),
    click.option("--looks", type=click.IntRange(min=1), default=20, show_default=True, help="Pieces of the work."),
    options.numbers("--ranks", "2", "Numbers of ranks on this machine; 0 for none.", none=True),
    options.numbers("--hosts", "0", "Numbers of virtual hosts, with a rank on each; 0 for none.", none=True),
    options.rate("200mbit"),
    options.rounds(41),
    options.seconds(60, "Seconds, about so many for each size."),
    options.NAME,
)
