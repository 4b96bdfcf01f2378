"""The printed form of a summary."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from hpcdist.timeline.account import PARTS
from hpcdist.timeline.summary import NOTICEABLE
from hpcdist.util.recorder import SAME_CALL
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import abridged, format_bytes, plural

SHOWN_SIZES = 4  # of each collective and algorithm
SHOWN_HOSTS = 8
SHOWN_LINKS = 8


def in_words(summary: dict[str, Any]) -> Iterator[str]:
    """Yield the lines that `hpcdist timeline` prints."""
    ranks = summary["ranks"]
    extent = "the whole run of" if summary["is_whole_run"] else "the last"
    yield f"{plural(len(ranks), 'rank')}, {extent} {digits(summary['seconds'])} s. The mean of a rank:"
    yield from account_in_words(summary)
    if summary["missing_ranks"]:
        yield f"Missing ranks: {abridged(summary['missing_ranks'], 16)}. They were killed, or could not write here."
    if unfinished := [row for row in ranks if row["unfinished"]]:
        inside = abridged([row["rank"] for row in unfinished])
        yield f"Ranks that were still in a collective: {inside}; the first in {unfinished[0]['unfinished']}"
        if outside := [row["rank"] for row in ranks if not row["unfinished"]]:
            yield f"Ranks that were in no collective: {abridged(outside)}"
    if summary["collectives"]:
        yield "Collectives, timed from the last rank's arrival:"
    for number, row in enumerate(summary["collectives"]):
        if sum(other["name"] == row["name"] for other in summary["collectives"][:number]) < SHOWN_SIZES:
            yield f"  {_call_in_words(row, len(ranks))}"
    yield from _bytes_in_words(summary)


def account_in_words(summary: dict[str, Any]) -> Iterator[str]:
    """Yield the table of the parts, and the lines about late ranks and slow links."""
    total = summary["seconds"] or 1
    decimals = 2 if total >= 1 else 4
    width = max(map(len, PARTS.values()))
    for key, name in PARTS.items():
        seconds = summary["account"][key]
        if seconds or key not in ("start_up", "end"):
            yield f"  {name:{width}}  {seconds:9.{decimals}f} s  {seconds / total:4.0%}"
    if overlapped := round(summary["overlapped_seconds"], decimals):
        yield f"Apart from that, collectives were in flight during {overlapped:.{decimals}f} s of the own work."
    if len(summary["ranks"]) > 1:
        yield from _late_ranks_in_words(summary)
    if links := summary["slow_links"]:
        shared = set.intersection(*({row["from"], row["to"]} for row in links))
        yield f"Slow links, all of host {shared.pop()}:" if len(shared) == 1 else "Slow links:"
    for row in links[:SHOWN_LINKS]:
        own, usual = (digits(1e3 * row[key]) for key in ("median_seconds", "usual_seconds"))
        yield f"  {row['from']} to {row['to']}: {format_bytes(row['nbytes'])} take {own} ms, and {usual} ms elsewhere"
    if len(links) > SHOWN_LINKS:
        yield f"  and {len(links) - SHOWN_LINKS} more"


def _late_ranks_in_words(summary: dict[str, Any]) -> Iterator[str]:
    late = summary["late_ranks"]
    if not late:
        is_noticeable = summary["account"]["waiting_for_later_ranks"] >= NOTICEABLE * summary["seconds"]
        cause = "the slow links hold some up" if summary["slow_links"] else "they take turns, as with noise"
        unseen = "No rank is late in hpcdist's calls. A wait in other calls of MPI, Gloo or NCCL counts as own work."
        yield f"No rank stands out as late: {cause}." if is_noticeable else unseen
        return
    numbers = sorted(row["rank"] for row in late)
    yield f"The others wait for {'rank' if len(late) == 1 else 'ranks'} {abridged(numbers, 16)}."
    by_host = defaultdict(list)
    for row in late:
        reason = ", mostly loading data" if 2 * row["waiting_for_data_seconds"] > row["seconds"] else ""
        by_host[row["host"]].append(f"rank {row['rank']} by {digits(row['seconds'])} s{reason}")
    for host, texts in [*by_host.items()][:SHOWN_HOSTS]:
        yield f"  late on host {host}: {abridged(texts, 4)}"
    if len(by_host) > SHOWN_HOSTS:
        yield f"  and on {plural(len(by_host) - SHOWN_HOSTS, 'further host')}"
    if len(late) > 1:
        yield "  A rank that waits for another in the program's own MPI call looks late too."


def _call_in_words(row: dict[str, Any], all_ranks: int) -> str:
    text = f"{row['name']}, {format_bytes(row['nbytes'])}"
    if row["ranks"] != all_ranks:
        text += f" on {plural(row['ranks'], 'rank')}"
    text += f": {plural(row['calls'], 'call')}, median {digits(row['median_seconds'] * 1e3)} ms"
    return f"{text}, including any work that it overlaps" if row["is_nonblocking"] else text


def _bytes_in_words(summary: dict[str, Any]) -> Iterator[str]:
    least = min(summary["ranks"], key=lambda row: row["bytes_sent"])
    most = max(summary["ranks"], key=lambda row: row["bytes_sent"])
    if not most["bytes_sent"]:
        yield "No data was sent in recorded messages. Shared memory has none, and a library's are not seen."
        return
    low, high = format_bytes(least["bytes_sent"]), format_bytes(most["bytes_sent"])
    spread = f"{low} (rank {least['rank']}) to {high} (rank {most['rank']})"
    yield f"Sent: {high} by each rank" if low == high else f"Sent: {spread}"
    with_data = (row for row in summary["collectives"] if row["nbytes"] and row["ranks"] > 1)
    if unseen := sorted({row["name"] for row in with_data if not row["has_details"]} - {SAME_CALL}):
        yield f"That lacks the messages of {', '.join(unseen)}, which are not recorded."
