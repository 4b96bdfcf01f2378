"""Lower bounds on the number of messages of the built-in algorithms, without building their schedules.

Building the schedule of a million ranks can take minutes or exhaust memory, so size limits test these bounds first.
"""

from __future__ import annotations

from hpcdist.algorithms import multi_channel
from hpcdist.algorithms.double_binary_trees import best_blocks
from hpcdist.algorithms.halving import largest_power
from hpcdist.algorithms.hierarchical import PIECES
from hpcdist.algorithms.sparing import PARTS
from hpcdist.algorithms.table import Algorithm, parse

_ONE_PHASE = ("recursive_doubling", "recursive_multiplying", "one_shot", "pairwise")


def fewest_messages(name: str, ranks: int, hosts: int, phases: int = 2, longest_run: int | None = None) -> int:
    """Return a lower bound on the number of messages of an algorithm; 0 if the algorithm is not built in.

    Args:
        name: The algorithm, with its parameters; see `algorithms.allreduce`.
        ranks: Number of ranks.
        hosts: Number of hosts that have these ranks.
        phases: 2 for an all-reduce, 1 for other collectives.
        longest_run: Count at most this many steps of each sequence of identical steps. Default: all steps.
    """
    try:
        return _fewest(parse(name), ranks, hosts, phases, longest_run)
    except ValueError:  # whoever builds the schedule reports an invalid name
        return _phase(name, (), ranks, longest_run)


def _fewest(algorithm: Algorithm, ranks: int, hosts: int, phases: int, longest_run: int | None) -> int:
    family, counts = algorithm.family.name, algorithm.numbers
    inner = algorithm.inner.family.name if algorithm.inner else "direct"
    channels = counts[0] if counts else min(multi_channel.DEFAULT_CHANNELS, ranks // hosts) if hosts > 1 else 1
    if family == "multi_ring":
        return channels * phases * _phase("ring", (), ranks, longest_run)
    if family == "multi_tree":
        pieces = counts[1] if len(counts) > 1 else multi_channel.PIECES
        return channels * 2 * (ranks + hosts - 2) * min(pieces, longest_run or pieces)
    if family == "pipelined":
        pieces = counts[0] if counts else PIECES
        return _fewest(parse("shared"), ranks, hosts, 2, None) * min(pieces, longest_run or pieces)
    if family in ("hierarchical", "shared"):
        per_host = ranks // hosts
        owners = 1 if inner in ("tree", "double_binary_trees") else largest_power(per_host)
        across = _fewest(algorithm.outer or parse("halving_doubling"), hosts, hosts, 2, longest_run)
        return 2 * hosts * _phase(inner, (), per_host, longest_run) + owners * across
    if family == "shadowed":  # the steps of its all-gather all differ, so none is extrapolated
        return sum(_phase(inner, (), ranks - 1, most) for most in (longest_run, None))
    if algorithm.inner:  # the callers give no racks
        return _fewest(algorithm.inner, hosts if family == "racks" else ranks, hosts, phases, longest_run)
    return _phase(family, counts, ranks, longest_run) * (1 if family in _ONE_PHASE else phases)


def _phase(family: str, numbers: tuple[int, ...], ranks: int, longest_run: int | None) -> int:
    """Return a lower bound on the messages in one phase (reduce-scatter or all-gather) of the algorithm `family`."""

    def steps(count: int) -> int:
        return min(count, longest_run or count)

    pieces = numbers[0] if numbers else 0
    match family:
        case "tree":
            return ranks - 1
        case "halving_doubling" | "binary_blocks" | "circulant" | "recursive_doubling" | "recursive_multiplying":
            return largest_power(ranks) * (ranks.bit_length() - 1)
        case "double_binary_trees":
            return 2 * (ranks - 1) * steps(pieces or best_blocks(ranks))
        case "ring":
            return ranks * steps(ranks - 1)
        case "direct" | "pairwise" | "one_shot" | "two_shot":
            return ranks * (ranks - 1) * steps(pieces or 1)
        case "sparing":
            slow = len(set(numbers))
            fast = max(0, ranks - slow)
            return fast * (fast - 1) * PARTS * (1 + 2 * slow)
    return 0
