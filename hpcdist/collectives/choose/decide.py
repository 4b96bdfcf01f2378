"""Choose the algorithm and the segment sizes of a collective.

`CANDIDATES` lists the ways to choose, in the order of preference: the caller's request, a selection table, and the
model of the links. Each proposes an algorithm or abstains. The first proposal without an objection wins, and
the objections to earlier ones become part of `plan.why`.

The choice depends only on information gathered from all ranks, so every rank makes the same choice.

Without a table, "auto" chooses an all-reduce as follows:

- Ranks that share a node use "shared". Host arrays need the C engine on all ranks for that, and GPU arrays the path
  "peer".
- Between nodes, it takes the lowest predicted time among ring, halving_doubling, binary_blocks, circulant,
  recursive_doubling and recursive_multiplying. For large buffers, a near tie goes to the ring, which is no candidate
  above 512 nodes.
- If ranks share a node but cannot use "shared", the candidates differ. They include hierarchical and the algorithms for
  several NICs.
- A codec that rounds stochastically may get "direct", because each further hop adds to its error.

In several racks, the choice is adapted to them, unless a table names the algorithm between nodes for exactly these
numbers of ranks and nodes. `hpcdist predict --explain` shows the choice for a plan.

The other collectives also try a table and then "shared". On the GPUs of several nodes, "shared" serves only a
reduce-scatter or an all-gather of at least 16 KiB per rank. Otherwise allgather and reduce_scatter take circulant or
ring, and bcast and reduce may also take tree. gather, scatter and alltoall take direct, or pairwise for a large
alltoall. The ring is no candidate above 512 ranks, or 2,048 for allgather and reduce_scatter on nodes of several ranks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING

from hpcdist import algorithms
from hpcdist.algorithms import SHARED, multilevel
from hpcdist.algorithms.table import HIERARCHICAL, ON_RAILS, Trait, family_of, has_trait, parse
from hpcdist.collectives.agree.call_info import CallInfo, is_shared, warn_once
from hpcdist.collectives.agree.signature import REDUCING, Signature
from hpcdist.collectives.choose import levels, racks, radix, reproducible
from hpcdist.collectives.choose.auto import choose_by_cost_model, choose_messages
from hpcdist.collectives.choose.choice import LIBRARY, NCCL, Choice, ChoiceSource
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.choose.situation import Situation
from hpcdist.device import paths
from hpcdist.device.ipc_handles import AlreadyMappedError
from hpcdist.device.paths import AUTO, AWARE, HOST, PEER, STAGED
from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.schedule.cost import DEFAULT, Model
from hpcdist.schedule.segments import (
    CACHED,
    MESSAGE_ON_CORE,
    MESSAGE_ON_GPU,
    SEGMENT,
    segment_between_hosts,
    segment_for_sums,
)

if TYPE_CHECKING:
    from hpcdist.collectives.choose.table import Selection
    from hpcdist.transport.members import Members

# Default segment size in bytes for each path; between hosts the eager limit can lower it (see `mpi.quirks`).
# Staged data is pipelined over three links, so small segments shorten the fill and drain phases; they are still large
# enough to amortize the launch of a copy. Peer copies use one fast link and cost two MPI messages per segment.
SEGMENTS = {HOST: SEGMENT, STAGED: 1 << 20, AWARE: 1 << 22, PEER: 1 << 24}
MOST_DEVICE_SEGMENTS = 256  # per array; programs for device arrays list each segment, so larger arrays get larger ones
LARGEST_MESSAGE = 1 << 30  # bytes; many MPI libraries limit counts to 2**31 - 1
LEAST_ON_RAILS = 1 << 14  # bytes per rank; rails take one message per node, and smaller ones would be all latency

_WARNS = ContextVar("warns of a replaced algorithm", default=True)


def decide(info: CallInfo, table: Selection | None) -> Decision:
    """Choose the algorithm, data path and segment sizes for a call.

    Args:
        info: Information gathered from all ranks.
        table: Selection table for algorithm="auto", or None.

    Raises:
        ArgumentError: On all ranks, if the requested algorithm or path cannot be used.
    """
    return decide_in(Situation.of(info, table))


def decide_together(transport: Members, info: CallInfo, table: Selection | None) -> Decision:
    """Like `decide`, but log unrequested staging, a replaced algorithm, and what is not used of `table`.

    Collective, but communicates only to compare a custom algorithm of `table` between the ranks.
    """
    if table is None:
        decision = decide(info, None)
    else:
        from hpcdist.collectives.choose import table_checks

        situation = Situation.of(info, table)
        table_checks.agree_on_rule(transport, situation)
        decision = decide_in(situation)
        table_checks.log_unused(transport.rank, table, decision)
    warn_if_replaced(transport.rank, info.signature, decision)
    if info.signature.codec:
        from hpcdist.collectives.choose import rounding

        rounding.warn_of_hops(info.signature.codec, decision.signature.algorithm, transport.rank, transport.size)
    is_staged = STAGED in (decision.path, decision.node_path) and decision.signature.algorithm != NCCL
    is_slow = is_staged or AlreadyMappedError.CAUSE in decision.why_path
    if is_slow and info.signature.path == AUTO and transport.rank == 0 and transport.size > 1:
        warn_once(f"hpcdist: GPU data takes a slow path: {decision.why_path}")
    return decision


def warn_if_replaced(rank: int, asked: Signature, decision: Decision) -> None:
    """Warn on rank 0 if `decision` does not run the algorithm that the caller has named, once for each reason."""
    if rank or asked.algorithm == AUTO or not decision.refusal or not _WARNS.get():
        return
    warn_once(
        f'hpcdist: algorithm="{asked.algorithm}" is not used, because {decision.refusal}. Such calls run as with '
        f'"auto", and this {asked.call} runs {decision.signature.algorithm}',
        key=(asked.algorithm, decision.refusal),
    )


@contextmanager
def checking_replacement() -> Iterator[None]:
    """Silence `warn_if_replaced` within the block, for a caller that reports `Decision.refusal` itself."""
    token = _WARNS.set(False)
    try:
        yield
    finally:
        _WARNS.reset(token)


@in_default_mode  # all ranks must break ties between predicted times alike
def decide_in(situation: Situation) -> Decision:
    """Return the decision for the first of `CANDIDATES` whose proposal meets no objection."""
    unused = []
    refusal = ""
    if missing := situation.missing_rule():
        unused.append(missing)
    for candidate in CANDIDATES:
        choice = candidate(situation)
        if choice is None:
            continue
        objection = situation.obstacle(choice) or _harm(situation, choice)
        if not objection:
            decision = _completed(situation, choice)
            return replace(decision, why="; ".join([*unused, decision.why]), unused=tuple(unused), refusal=refusal)
        refusal = refusal or objection
        if choice.source is ChoiceSource.FITTED_MODEL:
            unused.append(f"the table's cost model is not used, because {objection}")
        else:
            unused.append(f"{choice.algorithm} is not used although {choice.why}, because {objection}")
    raise AssertionError("the last candidate takes every call")


def _harm(situation: Situation, choice: Choice) -> str | None:
    """Return why `choice` may be slower than no table, if a table proposes it for ranks that it has not measured."""
    if situation.table is None or choice.source not in ChoiceSource.EXTRAPOLATED:
        return None
    from hpcdist.collectives.choose import table_checks

    usual = decide_in(replace(situation, table=None))
    return table_checks.harm(situation.table, _completed(situation, choice), usual)


# --- the candidates ---


def _canonical_order(situation: Situation) -> Choice | None:
    """Propose a variant of "reproducible", if that was requested."""
    info = situation.info
    signature = info.signature
    if not algorithms.is_reproducible(signature.algorithm):
        return None
    if signature.algorithm != algorithms.REPRODUCIBLE:
        return Choice(signature.algorithm, None, "this variant was requested")
    return reproducible.choose(signature.call, info.hierarchy, info.nbytes, signature.root, situation.can_bounce)


def _requested(situation: Situation) -> Choice | None:
    """Propose the algorithm that the caller has named. Only "mpi" and "nccl" give way if they cannot run."""
    name = situation.info.signature.algorithm
    if name == AUTO:
        return None
    situation.require(name)
    return Choice(name, None, "it was requested explicitly", ChoiceSource.REQUEST)


def _fewest_roundings(situation: Situation) -> Choice | None:
    """Propose "direct" for a codec that rounds stochastically."""
    info = situation.info
    if not info.signature.codec:
        return None
    from hpcdist.collectives.choose import rounding

    if not rounding.needs_direct(info.signature.codec, situation.size):
        return None
    return Choice(rounding.DIRECT, None, f"further hops would multiply the error of {info.signature.codec}")


def _table_rule(situation: Situation) -> Choice | None:
    """Propose the table's rule for these ranks and nodes, or else its nearest rule at the same level."""
    rule = situation.rule
    if rule is None:
        return None
    if rule.algorithm in (NCCL, algorithms.ONE_KERNEL):
        return replace(rule, segment_nbytes=None)
    is_open = rule.algorithm == SHARED and situation.is_allreduce
    if is_open and (on_gpus := _peer_memory(situation, rule.model)):
        return replace(rule, algorithm=on_gpus.algorithm, segment_nbytes=None)
    return _adapted(situation, rule)


def _table_rule_between_nodes(situation: Situation) -> Choice | None:
    """Propose shared memory within the nodes, and between them the table's rule for one rank per node."""
    rule = situation.rule_between_nodes
    if rule is None:
        return None
    return replace(rule, algorithm=f"{SHARED}:{rule.algorithm}", segment_nbytes=None, why=f"between nodes, {rule.why}")


def _table_model(situation: Situation) -> Choice | None:
    """Propose the choice of the table's cost model."""
    model = situation.fitted_model
    if model is None:
        return None
    return replace(_by_model(situation, model), source=ChoiceSource.FITTED_MODEL)


def _link_model(situation: Situation) -> Choice:
    """Propose the choice for the links' rate."""
    info = situation.info
    if situation.nodes == 1:
        return _by_model(situation, None)
    model = levels.nominal_model(info.nics, info.link_rate)
    choice = _by_model(situation, model)
    rate = f"{8e-6 / model.beta:g} Mbit/s" if model.beta > 8e-9 else f"{8e-9 / model.beta:g} Gbit/s"
    return replace(choice, why=f"{choice.why}; the links {'have' if info.link_rate else 'are assumed to have'} {rate}")


def _by_model(situation: Situation, model: Model | None) -> Choice:
    choice = _peer_memory(situation, model) or _shared_memory(situation, model) or _messages(situation, model)
    return replace(choice, model=model)


def _with_outer(situation: Situation, why: str, model: Model | None) -> Choice:
    """Return "shared" with the all-reduce between nodes that one rank on each NIC would run."""
    info = situation.info
    per_nic = info.nbytes // max(1, info.nics)
    outer = choose_by_cost_model(situation.nodes, None, per_nic, model or DEFAULT, 1, _radices(situation, per_nic))
    return Choice(f"{SHARED}:{outer.algorithm}", None, f"{why}; between nodes, {outer.why}")


def _peer_memory(situation: Situation, model: Model | None) -> Choice | None:
    """Propose that the GPUs of each node reduce in each other's memory, and all send their shares between nodes."""
    info = situation.info
    if info.device and situation.is_one_node and situation.path == PEER and info.signature.call in ON_RAILS:
        keeps_messages = info.signature.call in REDUCING and info.device.copies_before_sums
        if not (keeps_messages or situation.sharing.hindrance):
            return Choice(SHARED, None, "the GPUs can map each other's memory, and so use all their links at once")
    if not (info.device and situation.shares_within_nodes):
        return None
    why = "the ranks of each node can map each other's device memory"
    if situation.is_allreduce:
        return _with_outer(situation, why, model)
    if info.signature.call in ON_RAILS and info.nbytes >= LEAST_ON_RAILS * situation.size:
        return Choice(f"{SHARED}:ring", None, f"{why}, and all of them send between nodes")
    return None


def _shared_memory(situation: Situation, model: Model | None) -> Choice | None:
    """Propose that the ranks of a node use bounce buffers, or reduce in each other's arrays."""
    if situation.sharing.bounced:
        why = "the ranks of a node can use shared-memory bounce buffers"
    elif situation.is_zero_copy and (situation.is_one_node or situation.shares_within_nodes):
        why = "the buffers of all ranks are in shared memory"
    else:
        return None
    # Two nodes exchange the same bytes in any algorithm, so only the work within them matters.
    has_outer = situation.is_allreduce and situation.nodes > 2
    return _with_outer(situation, why, model) if has_outer else Choice(SHARED, None, why)


def _messages(situation: Situation, model: Model | None) -> Choice:
    """Propose the algorithm whose messages have the lowest predicted time."""
    info = situation.info
    model = model or DEFAULT
    if not situation.is_allreduce:
        return choose_messages(info.signature.call, info.topology, info.nbytes, model, info.nics)
    radices = _radices(situation, info.nbytes) if situation.nodes == situation.size else ()
    is_call = info.serves_smaller
    fastest = choose_by_cost_model(situation.size, info.topology, info.nbytes, model, info.nics, radices, is_call)
    return _adapted(situation, fastest)


def _radices(situation: Situation, nbytes: int) -> tuple[str, ...]:
    """Return the all-reduces with several partners per step that may send `nbytes` between the nodes."""
    if situation.info.signature.codec or situation.info.one_partner:
        return ()
    return radix.candidates(situation.nodes, situation.size, nbytes)


CANDIDATES = (
    _canonical_order,
    _requested,
    _fewest_roundings,
    _table_rule,
    _table_rule_between_nodes,
    _table_model,
    _link_model,
)


def _adapted(situation: Situation, choice: Choice) -> Choice:
    """Return the counterpart of an all-reduce that supports the call's codec, or that uses its shared arrays."""
    name = choice.algorithm
    if situation.info.signature.codec and has_trait(name, Trait.REDUNDANT):
        why = f"{choice.why}; using ring instead, because {name} does not support codecs"
        return replace(choice, algorithm="ring", why=why)
    if situation.is_zero_copy and not situation.is_one_node and family_of(name).name == HIERARCHICAL:
        shared = SHARED if name == HIERARCHICAL else f"{SHARED}:{_outer_of(name)}"
        why = f"{choice.why}; the intra-node phase works directly in the shared buffers"
        return replace(choice, algorithm=shared, why=why)
    return choice


# --- from a choice to a decision ---


def _completed(situation: Situation, choice: Choice) -> Decision:
    """Add the schedule between nodes and racks, the data paths and the segment sizes to `choice`."""
    info = situation.info
    is_explicit = choice.source is ChoiceSource.REQUEST
    is_canonical = algorithms.is_reproducible(info.signature.algorithm)
    bounced = situation.can_bounce if is_canonical else situation.sharing.bounced and is_shared(choice.algorithm)
    name, by_levels = _across_nodes(situation, choice)

    why = choice.why
    if situation.sharing.remark and not (is_explicit or is_canonical):
        why += f"; {situation.sharing.remark}"
    if has_trait(name, Trait.USES_RACKS) and name != choice.algorithm:
        why += f"; adapted to {len(set(info.racks or ()))} racks"

    path = situation.path
    why_path = situation.why_path
    if name == LIBRARY and info.device:
        path = AWARE
        why_path = f"this MPI is CUDA-aware ({info.device.source})"

    requested = info.signature.segment_nbytes
    requested = choice.segment_nbytes if requested is None else requested
    segment, node_segment, per_round = _segments(info, name, path, requested)
    return Decision(
        signature=replace(info.signature, algorithm=name),
        topology=info.topology,
        segment_nbytes=segment,
        node_segment_nbytes=node_segment,
        why=why,
        path=path,
        why_path=why_path,
        bounced=bounced,
        compiled=bool(info.compiled),
        domains=info.domains,
        nics=info.nics,
        by_levels=by_levels,
        racks=None if is_canonical else info.racks,
        source=choice.source,
        node_path=_node_path(info, name),
        model=choice.model,
        per_round=per_round,
        requested_segment_nbytes=requested,
    )


def _across_nodes(situation: Situation, choice: Choice) -> tuple[str, levels.Prediction | None]:
    """Return the full name of the algorithm of `choice`, and its schedule if that follows the levels of a node.

    For "auto", the name gets the algorithm between nodes and racks. With it, a resumed run has the same order of sums.
    """
    info = situation.info
    signature = info.signature
    hierarchy = info.hierarchy
    has_counts = signature.counts is not None

    def best_schedule(name: str, model: Model | None) -> levels.Prediction:
        return levels.choose(signature.call, hierarchy, info.nbytes, signature.root, has_counts, _outer_of(name), model)

    name = choice.algorithm
    by_levels = None
    if is_shared(name) and situation.path == HOST and (situation.sharing.bounced or not hierarchy.is_flat):
        by_levels = best_schedule(name, choice.model)
    if choice.source is not ChoiceSource.REQUEST and signature.call in racks.COLLECTIVES:
        if by_levels and not _outer_of(name) and (outer := multilevel.outer_of(by_levels.schedule)):
            name = f"{SHARED}:{outer}"
        if _may_adapt_to_racks(situation, choice):
            model = choice.model or levels.network_of(hierarchy)
            name = racks.adapt(signature.call, name, hierarchy, info.nbytes, model, not (has_counts or signature.codec))
        if by_levels and _outer_of(name):  # a resumed run has the name, but no table
            by_levels = by_levels._replace(schedule=best_schedule(name, None).schedule)
    if situation.nodes > 1 and not situation.sharing.bounced:
        by_levels = None  # zero-copy arrays are large, so every rank is a leader, as `algorithms.shared` has it
    return name, by_levels


def _may_adapt_to_racks(situation: Situation, choice: Choice) -> bool:
    """Return False if an exact rule names the algorithm between nodes, or if the order of sums is canonical."""
    if _fewest_roundings(situation):
        return False
    if choice.source is ChoiceSource.EXACT_RULE and situation.rule:
        return SHARED in (situation.rule.algorithm, choice.algorithm)
    return not algorithms.is_reproducible(choice.algorithm)


def _outer_of(name: str) -> str:
    outer = parse(name).outer
    return outer.name if outer else ""


def _node_path(info: CallInfo, algorithm: str) -> str:
    """Return the data path between the ranks of a node."""
    if not info.device:
        return HOST
    if algorithm == LIBRARY:
        return AWARE
    return PEER if is_shared(algorithm) else paths.within_nodes(info.signature.path, info.device)


def _overlaps_sums(info: CallInfo, path: str) -> bool:
    """Return whether the call adds what RDMA or a CUDA-aware MPI delivers from other nodes without its help."""
    is_rdma = path == HOST and info.nics > 0 and not info.eager_limit
    return (is_rdma or path == AWARE) and info.signature.call in REDUCING and len(set(info.hosts)) > 1


def _segments(info: CallInfo, algorithm: str, path: str, requested: int | None) -> tuple[int, int, int]:
    """Return the segment sizes in bytes for inter-node and intra-node messages, and `Sizes.per_round`.

    `requested` is the segment size: 0 for whole messages, or None for the default. With several nodes, intra-node
    segments are never smaller than the default, because memory copies are faster in larger blocks.
    """
    if info.signature.codec:  # codecs encode whole chunks
        return LARGEST_MESSAGE, LARGEST_MESSAGE, 0
    within = _default_segment(info.nbytes, _node_path(info, AUTO) if info.device else path)
    if requested is not None:
        between = min(requested or LARGEST_MESSAGE, LARGEST_MESSAGE)
        return between, between if len(set(info.hosts)) == 1 else max(between, within), 0
    if _overlaps_sums(info, path):
        segment, per_round = _overlapping_segments(info, algorithm, path)
        return segment, within, per_round
    if path == HOST:
        return segment_between_hosts(info.nbytes, info.eager_limit, info.link_rate), within, 0
    return _default_segment(info.nbytes, path), within, 0


def _overlapping_segments(info: CallInfo, algorithm: str, path: str) -> tuple[int, int]:
    """Two equal segments per chunk keep a link busy, and more only add messages. Three leave a smaller array two."""
    parts = 3 if info.serves_smaller else 2
    if path == AWARE:
        segment = segment_for_sums(-(-info.nbytes // len(info.hosts)), parts, MESSAGE_ON_GPU)
        return min(max(segment, _shortest(info.nbytes)), _default_segment(info.nbytes, path)), 0
    chunk = -(-info.nbytes // len(set(info.hosts) if is_shared(algorithm) else info.hosts))
    rounds = max(1, -(-chunk // CACHED))
    return segment_for_sums(chunk, rounds * parts, MESSAGE_ON_CORE), parts if rounds > 1 else 0


def _default_segment(nbytes: int, path: str) -> int:
    if path == HOST:
        return SEGMENTS[HOST]
    return min(max(SEGMENTS[path], _shortest(nbytes)), LARGEST_MESSAGE)


def _shortest(nbytes: int) -> int:
    return 1 << (nbytes // MOST_DEVICE_SEGMENTS - 1).bit_length()
