"""Build a selection table from sweep results: the algorithm and segment size for each range of sizes.

A rule keeps the algorithm that "auto" chooses without a table, unless another was clearly faster, and it ends at the
largest measured size. A sweep that leaves that algorithm out gets the fastest of those that it has measured.

A blocking call first checks that all ranks make the same call. A small array can be sent in the messages of
that check, which saves time. Only the rules for the all-reduce take this saving into account.

On four or more nodes, a sweep of all algorithms looks for slow links and tries `sparing` for them. Such a table is
specific to those hosts and that rank order.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import groupby
from statistics import geometric_mean
from typing import Any, NamedTuple

from hpcdist.algorithms import SHARED
from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.choose import radix
from hpcdist.collectives.choose.choice import LIBRARIES, LIBRARY, NCCL
from hpcdist.collectives.choose.preview import resolve
from hpcdist.collectives.choose.table import Bracket, Rule
from hpcdist.device.paths import HOST
from hpcdist.sweep.collectives import COLLECTIVES, PINGPONG, is_selectable
from hpcdist.sweep.record import Record, by_route, grouped, of_library
from hpcdist.util import typed_json

MARGIN = 1.05  # switch algorithms only for a speed-up above this factor; smaller differences are noise
LIBRARY_MARGIN = 1.1  # the least speed-up for which a table selects the MPI library or NCCL
CLEAR_GAIN = 1.1  # the least speed-up for which a table departs from the choice without a table
ONLY_LATENCY = 4096  # bytes; a result up to this size also holds for smaller ones
PATHS_KEY = "algorithm_paths"  # in a sweep's "config": each FILE.py:FUNCTION, with FILE as an absolute path

Case = tuple[str, int | None]  # (algorithm, segment size in bytes or None for the default)


class Links(NamedTuple):
    """What "auto" knows of the network: a node's number of RDMA NICs, and their rate in bytes/s."""

    nics: int = 1
    rate: float | None = None


USUAL_LINKS = Links()


def links_of(machine: Mapping[str, Any]) -> Links:
    """Return the links of a sweep's `machine`."""
    return Links(machine.get("nics", 1), machine.get("link_rate"))


def rules(records: Sequence[Record], links: Links = USUAL_LINKS) -> tuple[Rule, ...]:
    """Build the rules of a selection table, which name an algorithm for each range of sizes.

    There is one rule per collective, rank count, node count, dtype, memory kind and data path for which an hpcdist
    algorithm was measured. Algorithms that produced a wrong result are excluded. `links` comes from `links_of`.
    """
    usable = [r for r in correct_records(records) if r.collective != PINGPONG and is_selectable(r.algorithm)]
    routes = by_route(usable, lambda r: (r.ranks, r.nodes, r.dtype, r.collective))
    groups = {}
    for rows in sorted(routes, key=lambda rows: bool(rows[0].node_path)):  # the default path wins over a forced one
        first = rows[0]
        groups[first.ranks, first.nodes, first.dtype, first.memory, first.path, first.collective] = rows
    faulty = {r.collective for r in records if r.wrong and r.algorithm == COLLECTIVES[r.collective].nonblocking}
    found = []
    for key in sorted(groups, key=lambda key: ([*COLLECTIVES].index(key[5]), key[3] != HOST, key)):
        size, nodes, dtype, memory, path, collective = key
        if choose := _rule_brackets(groups[key], links, with_library=collective not in faulty):
            found.append(Rule(size, nodes, dtype, choose, memory, path, collective))
    return tuple(found)


@cache
def usual_algorithm(
    collective: str,
    ranks: int,
    nodes: int,
    nbytes: int,
    path: str = HOST,
    links: Links = USUAL_LINKS,
    one_partner: bool = False,
    is_call: bool = True,
) -> str:
    """Return the algorithm that a call or a plan runs without a table and without racks. Tuning should measure it."""
    topology = tuple(rank * nodes // ranks for rank in range(ranks))
    memory = HOST if path == HOST else "cuda"
    can_share = nodes < ranks and (nodes > 1 or path == HOST)
    where = memory, path, can_share, *links
    has_check = is_call and path == HOST
    name = resolve(None, ranks, topology, "float32", nbytes, *where, collective, one_partner, has_check).algorithm
    return SHARED if is_shared(name) else name


def _rule_brackets(records: Sequence[Record], links: Links, with_library: bool) -> tuple[Bracket, ...]:
    """Return the size ranges of the rule for `records`, which have the same collective, ranks, dtype and path."""
    first = records[0]
    check_us = _check_us(records)
    times = {}
    eligible = {}
    measured = {record.algorithm for record in records}
    is_compared = False
    for nbytes, rows in _by_size(records):
        candidates = _candidates(rows, with_library)
        if not candidates:
            continue
        usual = usual_algorithm(first.collective, first.ranks, first.nodes, nbytes, first.path, links)
        if usual not in measured:  # only a sweep that tunes has the higher radices
            usual = usual_algorithm(
                first.collective, first.ranks, first.nodes, nbytes, first.path, links, one_partner=True
            )
        times[nbytes] = eligible[nbytes] = _with_library_margin(candidates)
        if usual in measured:
            handicap = check_us if radix.rides(usual, first.nodes, nbytes) else 0.0
            eligible[nbytes] = _with_library_margin(_clear_gains(rows, candidates, usual, handicap))
            is_compared = True
    if not times:
        return ()
    *smaller, last = _brackets(times, _winners(eligible, ("", None)))
    holds_for_larger = first.nodes == 1 and last.algorithm == SHARED  # as it would without a rule
    end = max(times) if is_compared and not holds_for_larger else None
    ranges = (*smaller, Bracket(end, last.algorithm, last.segment_nbytes))
    unmeasured = _below(first, min(times), links) if is_compared else []
    if unmeasured and unmeasured[-1].algorithm == ranges[0].algorithm:
        del unmeasured[-1]
    return (*unmeasured, *ranges)


def _below(row: Record, smallest: int, links: Links) -> list[Bracket]:
    """Return the ranges that keep the usual algorithms up to half of the `smallest` size, for the ranks of `row`."""
    sizes = [1 << power for power in range(ONLY_LATENCY.bit_length() - 1, smallest.bit_length() - 1)]
    where = row.collective, row.ranks, row.nodes
    # A rule serves calls and plans. Small arrays mostly come from calls, and larger ones from training's plans.
    usual = {size: usual_algorithm(*where, size, row.path, links, is_call=size <= radix.MAX_RIDING) for size in sizes}
    return [Bracket(max(alike), algorithm) for algorithm, alike in groupby(sizes, usual.__getitem__)]


def _check_us(records: Sequence[Record]) -> float:
    """Return the time [us] of a blocking call's same-call check, which small data shares only in its own pattern."""
    in_pattern = (record for record in records if record.algorithm in radix.RIDERS and record.path == HOST)
    return min((record.time_us_p50 for record in in_pattern), default=0.0)


def _clear_gains(records: Sequence[Record], times: dict[Case, float], usual: str, handicap: float) -> dict[Case, float]:
    """Return the `times` of the algorithm `usual`, and those that beat it by `CLEAR_GAIN` and by its noise.

    Args:
        records: The records of one buffer size.
        times: Their candidates.
        usual: The algorithm without a table. If it was skipped at this size, nothing can be said to beat it.
        handicap: The time [us] that hpcdist's other algorithms take in addition in a blocking call.
    """
    kept = {case: us for case, us in times.items() if case[0] == usual}
    if not kept:
        return {(usual, None): min(times.values())}
    noise = geometric_mean(r.time_us_p50 / (r.run_us_min or r.time_us_min) for r in records if r.algorithm == usual)
    limit = min(kept.values()) / max(CLEAR_GAIN, noise)
    for case, us in times.items():
        # A library's time includes the check already, but is scaled from other operations and so less certain.
        in_a_call = us * MARGIN if case[0] in LIBRARIES else us + handicap
        if in_a_call <= limit:
            kept[case] = us
    return kept


def _with_library_margin(times: dict[Case, float]) -> dict[Case, float]:
    """Raise the libraries' times, so that `_winners` neither selects nor keeps one without `LIBRARY_MARGIN`."""
    return {case: us * LIBRARY_MARGIN * MARGIN if case[0] in LIBRARIES else us for case, us in times.items()}


def with_paths(records: Sequence[Record], config: Mapping[str, Any], where: str = "config") -> list[Record]:
    """Return a sweep's records with absolute paths in the user's algorithms, so that a table works in any directory.

    Raises:
        ValueError: If the paths in `config`, the sweep's stored options, are invalid. The message starts with `where`.
    """
    paths = typed_json.convert(config.get(PATHS_KEY, {}), dict[str, str], f"{where}: {PATHS_KEY}")
    return [replace(each, algorithm=paths[each.algorithm]) if each.algorithm in paths else each for each in records]


def _candidates(records: Sequence[Record], with_library: bool) -> dict[Case, float]:
    """Return the times [us] by which to choose among the records of one collective and buffer size.

    The MPI library competes with the slower of its two uses: the blocking call after the same-call check, and the
    nonblocking call of a plan. NCCL competes with the time of its plan.
    """
    own = times_of([r for r in records if not of_library(r.algorithm)])
    what, checks = COLLECTIVES[records[0].collective], [r.check_us for r in records if r.check_us is not None]
    together = times_of(records)  # possibly over other operations than `own`, so only a ratio carries over
    rivals = [together[case] for case in own if case in together]
    libraries: dict[Case, float] = {}
    if with_library and checks and (what.library, None) in together:
        blocking = together[what.library, None] + max(checks)
        libraries[LIBRARY, None] = max(blocking, together.get((what.nonblocking, None), 0.0))
    if (NCCL, None) in together:
        libraries[NCCL, None] = together[NCCL, None]
    if not rivals:
        return own
    factor = min(own.values()) / min(rivals)
    return own | {case: factor * us for case, us in libraries.items()}


def correct_records(records: Sequence[Record]) -> list[Record]:
    """Return `records` without the algorithms that produced a wrong element in any record."""
    wrong = {(record.collective, record.algorithm) for record in records if record.wrong}
    return [record for record in records if (record.collective, record.algorithm) not in wrong]


def brackets(records: Sequence[Record], before: Case = ("", None)) -> tuple[Bracket, ...]:
    """Split the buffer sizes into ranges, and return the fastest algorithm and segment size for each range.

    A range ends where the next range's algorithm becomes faster, and the last range is unbounded. `before` is an
    (algorithm, segment size) that is preferred at the smallest size unless another is faster by the factor `MARGIN`.
    """
    times = {nbytes: times_of(found) for nbytes, found in _by_size(records)}
    return _brackets(times, _winners(times, before))


def _by_size(records: Sequence[Record]) -> list[tuple[int, list[Record]]]:
    return sorted(grouped(records, lambda r: r.nbytes).items())


def _brackets(times: Mapping[int, Mapping[Case, float]], best: Mapping[int, Case]) -> tuple[Bracket, ...]:
    sizes = list(best)
    found: list[Bracket] = []
    for size, larger in zip(sizes, [*sizes[1:], None], strict=True):
        if larger is None or best[larger] != best[size]:
            bound = None if larger is None else crossover(times, size, larger, best[size], best[larger])
            found.append(Bracket(bound, *best[size]))
    return tuple(found)


def _winners(times: Mapping[int, Mapping[Case, float]], before: Case) -> dict[int, Case]:
    """Choose the (algorithm, segment size) to use at each buffer size.

    To ignore noise, the previous size's choice is kept unless another is faster by more than the factor `MARGIN`.
    """
    winners: dict[int, Case] = {}
    for nbytes, found in times.items():
        fastest = min(found, key=found.__getitem__)
        before = before if found.get(before, math.inf) <= MARGIN * found[fastest] else fastest
        winners[nbytes] = before
    return winners


def crossover(times: Mapping[int, Mapping[Case, float]], size: int, larger: int, first: Case, second: Case) -> int:
    """Return the size in bytes, between `size` and `larger`, at which the algorithm `second` overtakes `first`.

    Times are interpolated linearly on a log-log scale, because sizes grow geometrically. If either algorithm was
    measured at only one of the two sizes, return the geometric mean of the sizes.
    """
    small, large = times[size], times[larger]
    if not {first, second} <= small.keys() & large.keys():
        return math.isqrt(size * larger)
    lead, lag = math.log(small[second] / small[first]), math.log(large[first] / large[second])
    if lag <= 0:  # the times do not cross; `first` has only lost its clear lead
        return math.isqrt(size * larger)
    share = max(0.0, lead) / (max(0.0, lead) + lag)
    return min(larger - 1, round(size * (larger / size) ** share))


def times_of(records: Sequence[Record]) -> dict[Case, float]:
    """Return one comparable time [us] per (algorithm, segment size), given the records of one buffer size.

    Each time is a geometric mean of medians over the same conditions (operation, in place or not, and timing mode),
    namely those in which most algorithms were measured. An algorithm that lacks one of these conditions is omitted.
    """
    found: dict[Case, dict[tuple, float]] = defaultdict(dict)
    for record in records:
        circumstance = record.op, record.placement, record.timing
        found[record.algorithm, record.named_segment][circumstance] = record.time_us_p50
    counts = Counter(circumstance for times in found.values() for circumstance in times)
    least = min(len(found) // 2 + 1, max(counts.values(), default=0))
    common = [circumstance for circumstance, count in counts.items() if count >= least]
    return {
        case: geometric_mean(times[each] for each in common)
        for case, times in found.items()
        if all(each in times for each in common)
    }
