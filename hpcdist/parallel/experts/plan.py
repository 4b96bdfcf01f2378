"""Index computations for MoE token dispatch and combine within a node: which rows each rank reads and sums."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.rows import Sums

Ints = NDArray[np.int64]

Choices = NDArray[np.int32]  # [tokens, 2, top_k]: expert indices, and float32 weights viewed as int32


def choices_of(experts: NDArray, weights: NDArray) -> Choices:
    """Pack expert indices and routing weights into one int32 array, so that one message carries both."""
    return np.stack([experts.astype(np.int32), weights.astype(np.float32).view(np.int32)], axis=1)


def destination_mask(parts: Ints, count: int) -> NDArray[np.bool_]:
    """Return a boolean mask [tokens, count] that marks which of `count` destinations each token is sent to.

    `parts` [tokens, top_k] holds the destination of each of a token's selected experts.
    """
    found = np.zeros((len(parts), count), bool)
    found.reshape(-1)[np.arange(len(parts))[:, None] * count + parts] = True
    return found


class TokenCopies(NamedTuple):
    """The layout of a send buffer with one copy of each token per destination node, sorted by node and then by token.

    Attributes:
        first: The first row of each destination, followed by the total number of rows.
        sums: For each token, the rows of its copies. They are summed when the expert outputs come back.
    """

    first: Ints
    sums: Sums

    @classmethod
    def of(cls, goes: NDArray[np.bool_]) -> TokenCopies:
        """Build the send buffer's layout from `goes`, a [tokens, destinations] mask of where each token is sent."""
        part, token = np.nonzero(goes.T)
        first = np.searchsorted(part, np.arange(goes.shape[1] + 1))
        terms = np.bincount(token, minlength=len(goes))
        return cls(first, Sums(np.argsort(token, kind="stable"), terms, np.ones(len(token), np.float32)))


class PartialSums(NamedTuple):
    """Per-token sums of this rank's expert outputs, for the tokens that the node-local rank `holder` received.

    They are written to that rank's shared-memory workspace, starting at row `first`.
    """

    holder: int
    first: int
    sums: Sums


class NodePlan:
    """The mapping from the tokens that a node has received to the input rows of its experts, computed lazily.

    Ranks are identified by their node-local index. A holder is a rank that stores received tokens, and a member is a
    rank that owns experts. A member's inputs are sorted by expert, then by holder, then by token.

    Args:
        tokens: For each local rank, the routing decisions of the tokens that it holds.
        member: For each expert, the local index of its owner, or the number of local ranks if it is on another node.
        me: This rank's local index.

    Attributes:
        experts: The expert of each of this rank's inputs, [inputs].
        inputs: The number of inputs of each member.
        rows: The number of workspace rows that suffices for any holder's tokens and for its incoming partial sums.
        ends: The offset of each holder's tokens among the node's tokens, followed by the total.
    """

    def __init__(self, tokens: Sequence[Choices], member: Ints, me: int) -> None:
        self._tokens, self._member, self._me = tokens, member, me
        self._chosen = [each[:, 0].reshape(-1) for each in tokens]
        self._counts = np.array([np.bincount(each, minlength=len(member)) for each in self._chosen])
        self._has = member == np.arange(len(tokens))[:, np.newaxis]  # [members, experts]
        between = self._counts @ self._has.T  # [holders, members]
        self.experts = np.repeat(np.arange(len(member)), self._counts.sum(axis=0) * self._has[me])
        self.inputs, self.ends = between.sum(axis=0), np.cumsum([0, *map(len, tokens)])
        np.fill_diagonal(between, 0)
        held = np.diff(self.ends)
        slots = np.minimum(between, held[:, np.newaxis])  # upper bound on partial sums per (holder, member)
        self._first = np.cumsum(slots, axis=1) - slots
        self.rows = int(max(held.max(), slots.sum(axis=1).max()))

    def _between(self, holder: int, member: int) -> tuple[Ints, Sums]:
        """Map the tokens that rank `holder` received to the experts that rank `member` owns; both ranks are node-local.

        Return the indices of the matching (token, expert) pairs, and each token's rows among `member`'s expert inputs.
        """
        tokens, counts = self._tokens[holder], self._counts * self._has[member]
        choice = np.flatnonzero(self._has[member].take(self._chosen[holder]))
        expert = self._chosen[holder][choice].astype(np.min_scalar_type(len(self._member)))  # narrow dtypes sort faster
        others = counts.sum(axis=0) - counts[holder]
        before = np.cumsum(others) - others + counts[:holder].sum(axis=0)  # inputs from other holders, by expert
        where = np.empty_like(choice)
        where[np.argsort(expert, kind="stable")] = np.arange(len(choice)) + np.repeat(before, counts[holder])
        terms = np.bincount(choice // tokens.shape[2], minlength=len(tokens))
        return choice, Sums(where, terms, tokens[:, 1].reshape(-1)[choice].view(np.float32))

    @cached_property
    def by_member(self) -> dict[int, Sums]:
        """For each rank on the node, the rows of its expert inputs that hold the tokens received by this rank.

        The entries are in the order in which outputs are summed, with this rank first.
        """
        members = sorted(range(len(self._tokens)), key=lambda member: member != self._me)
        return {member: self._between(self._me, member)[1] for member in members}

    @cached_property
    def _mine(self) -> list[tuple[Ints, Sums]]:
        return [self._between(holder, self._me) for holder in range(len(self._tokens))]

    @property
    def by_holder(self) -> list[Sums]:
        """For each rank on the node, the rows of this rank's expert inputs that hold tokens received by that rank."""
        return [sums for _, sums in self._mine]

    @cached_property
    def choices(self) -> Ints:
        """For each row of this rank's expert inputs, its index among the (token, expert) pairs of the node's tokens."""
        found = np.empty_like(self.experts)
        for start, (choice, sums) in zip(self.ends[:-1], self._mine, strict=True):
            found[sums.where] = start * self._tokens[0].shape[2] + choice
        return found

    @cached_property
    def weights(self) -> NDArray[np.float32]:
        """The routing weight of each row of this rank's expert inputs, [inputs]."""
        return np.concatenate(self._tokens)[:, 1].reshape(-1)[self.choices].view(np.float32)

    @cached_property
    def given(self) -> list[PartialSums]:
        """The partial sums of expert outputs that this rank writes for each other rank on the node.

        There is one row for each token that the other rank received and that uses one of this rank's experts.
        """
        return [
            PartialSums(holder, int(self._first[holder, self._me]), sums._replace(terms=sums.terms[sums.terms > 0]))
            for holder, sums in enumerate(self.by_holder)
            if holder != self._me
        ]

    @cached_property
    def taken(self) -> list[Sums]:
        """For each other rank on the node, the rows of this rank's workspace that hold its sums of expert outputs."""
        goes = destination_mask(self._member[self._tokens[self._me][:, 0]], len(self._tokens) + 1).T.astype(
            np.int64, order="C"
        )
        return [
            Sums(first + np.arange(terms.sum()), terms, np.ones(terms.sum(), np.float32))
            for member, (first, terms) in enumerate(zip(self._first[self._me], goes[:-1], strict=True))
            if member != self._me
        ]
