"""Check that a selection table's choice does no harm and is the same on all ranks, and log the rules passed over.

The logger `hpcdist.collectives.choose.table_checks` reports passed-over and missing rules once.
"""

from __future__ import annotations

import logging
from itertools import filterfalse
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from hpcdist import algorithms
from hpcdist.algorithms.table import is_built_in
from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.choose import levels, racks
from hpcdist.collectives.choose.auto import MANY_RANKS
from hpcdist.collectives.choose.choice import LIBRARIES, ChoiceSource, format_nodes
from hpcdist.collectives.choose.decision import Decision, chosen_schedule
from hpcdist.collectives.choose.situation import Situation
from hpcdist.collectives.choose.table import ALLREDUCE, Selection
from hpcdist.device.paths import HOST
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import Failure, format_rank_messages, raise_together
from hpcdist.schedule import cost
from hpcdist.schedule.hierarchy import Hierarchy
from hpcdist.util.notes import log_once
from hpcdist.util.text_files import printable

if TYPE_CHECKING:
    from hpcdist.transport.members import Members

logger = logging.getLogger(__name__)

TOLERANCE = 1.05  # the factor of more bytes, or of more predicted time, that an unmeasured choice may cost
FEW_NUMBERS = 16  # a call of up to this many elements carries scores or flags, as that of a stop signal does
ALL_PAIRS = ("direct", "pairwise", "one_shot", "two_shot")  # their transfers grow with the square of the ranks

# Counting takes seconds on thousands of ranks, and is the same for all sizes.
_COUNTED: WeakKeyDictionary[Hierarchy, dict[tuple, dict[str, cost.Traffic]]] = WeakKeyDictionary()


def harm(table: Selection, proposed: Decision, usual: Decision) -> str | None:
    """Return why `proposed`, which `table` has not measured on these ranks, may be slower than `usual`; or None."""
    name = proposed.signature.algorithm
    if name in LIBRARIES or not table.has_levels:
        return None
    if _schedule_name(proposed) == _schedule_name(usual):
        return None
    if is_shared(usual.signature.algorithm) and not is_shared(name):
        if proposed.source is ChoiceSource.NEARBY_RULE and len(usual.hierarchy.sizes) == 1:
            return None  # the rule is from this level, and shared memory has no traffic to compare with
        return "between nodes, messages replace shared memory only on the ranks where they were measured"
    is_quadratic = usual.signature.call == "alltoall" or _has_all_pairs(name)
    if len(usual.topology) > MANY_RANKS and is_quadratic:
        return f"its messages are too many to count on more than {MANY_RANKS} ranks"
    try:
        return _extra_traffic(table, proposed, usual)
    except ValueError as error:
        return f"its traffic cannot be counted: {error}"


def _schedule_name(decision: Decision) -> str:
    return decision.by_levels.schedule.name if decision.by_levels else decision.signature.algorithm


def _has_all_pairs(name: str) -> bool:
    return any(part in ALL_PAIRS for part in name.replace("+", ":").split(":"))


def _extra_traffic(table: Selection, proposed: Decision, usual: Decision) -> str | None:
    """Compare what the two decisions send through the busiest link of each level."""
    hierarchy = usual.hierarchy
    nodes = len(hierarchy.sizes)
    nbytes = usual.signature.nbytes
    model = table.model_for(nodes) or levels.network_of(hierarchy)
    if nodes == 1:
        model = model.inside()
    is_nearby_rule = proposed.source is ChoiceSource.NEARBY_RULE
    for level, traffic in _traffic(proposed).items():
        baseline = _traffic(usual)[level]
        if nbytes > racks.SMALL and traffic.sent > TOLERANCE * baseline.sent:
            return f"it would send {traffic.sent / baseline.sent:.2f} times the bytes between {level}"
        if is_nearby_rule and traffic.seconds(nbytes, model) > TOLERANCE * baseline.seconds(nbytes, model):
            return f"its messages between {level} are predicted to take longer"
    return None


def _traffic(decision: Decision) -> dict[str, cost.Traffic]:
    """Return the traffic of `decision` between nodes and between racks, or on one node between ranks."""
    hierarchy = decision.hierarchy
    signature = decision.signature
    counted = _COUNTED.setdefault(hierarchy, {})
    key = signature.call, signature.root, signature.counts is None, decision.node_path, _schedule_name(decision)
    if key not in counted:
        groups = {"nodes": decision.topology}
        if len(hierarchy.sizes) == 1:
            groups = {"ranks": range(hierarchy.size)}
        if hierarchy.racks:
            groups["racks"] = hierarchy.racks
        schedule = chosen_schedule(decision)
        counted[key] = {level: cost.traffic(schedule, group_of) for level, group_of in groups.items()}
    return counted[key]


def log_unused(rank: int, table: Selection, decision: Decision) -> None:
    """Log on rank 0 what `decision` has not used of `table`.

    That is a warning, except for the calls that programs make for bookkeeping and that nobody has tuned.
    """
    signature = decision.signature
    is_gradient_like = signature.call == ALLREDUCE and "float" in signature.dtype and signature.count > FEW_NUMBERS
    is_tuned = any((rule.collective, rule.dtype) == (signature.call, signature.dtype) for rule in table.rules)
    matters = len(decision.topology) > 1 and (decision.refusal or is_gradient_like or is_tuned)
    level = logging.WARNING if matters else logging.INFO
    if rank == 0:
        for note in decision.unused:
            log_once(logger, f"hpcdist: {printable(note)}", level=level)


def log_unfit(transport: Members, table: Selection) -> None:
    """Warn on rank 0 if no rule can move a call of the drop-in between hpcdist and the MPI library."""
    size = transport.size
    nodes = len(set(transport.topology))
    host_rules = [rule for rule in table.rules if rule.memory == HOST]
    has_rule = any(rule.has_level(size, nodes) and rule.distance(size, nodes) for rule in host_rules)
    if transport.rank == 0 and size > 1 and not has_rule:
        ranks = f"{size} ranks on {format_nodes(nodes)}"
        note = f"{table.path} has no rule for {ranks}, so the usual calls stay with the MPI library"
        log_once(logger, f"hpcdist: {printable(note)}")


def agree_on_rule(transport: Members, situation: Situation) -> None:
    """Raise `ArgumentError` on all ranks if the call's rule selects a custom algorithm that differs between them.

    Collective, but communicates only if the algorithm is a custom one.
    """
    table = situation.table
    rule = situation.rule
    if not (table and rule and situation.is_allreduce) or is_built_in(rule.algorithm):
        return
    name = problem = None
    try:
        if not situation.obstacle(rule):
            name = algorithms.settled(rule.algorithm, transport.size, situation.info.topology)
            algorithms.allreduce(name, transport.size, situation.info.topology)
    except ArgumentError as error:
        problem = Failure.of(error, str(error))
    except ValueError as error:
        problem = Failure.of(error, f"{table.path} selects an algorithm that cannot run: {error}")
    _agree_on_definition(transport, table, name, problem)


def agree_on_custom_algorithms(transport: Members, table: Selection | None) -> None:
    """Raise `ArgumentError` on all ranks if they define any custom all-reduce of `table` differently. Collective."""
    if table is None:
        return
    names: set[str] = set()
    for rule in table.rules:
        if rule.collective == ALLREDUCE:
            names.update(bracket.algorithm for bracket in rule.choose)
    for name in sorted(filterfalse(is_built_in, names - table.blocked)):
        _agree_on_definition(transport, table, algorithms.settled(name, transport.size, transport.topology), None)


def _agree_on_definition(transport: Members, table: Selection, name: str | None, problem: str | None) -> None:
    reports = transport.exchange((name, problem), "compare their custom algorithms")
    names, problems = zip(*reports, strict=True)
    raise_together(problems, ArgumentError)
    if len(set(names)) > 1:
        raise ArgumentError(
            f"{table.path} selects an algorithm that differs between ranks: {format_rank_messages(names)}"
        )
