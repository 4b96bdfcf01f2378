"""Which tokens a rank reads for its experts, of those that lie on its node, and which sums it makes for them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.rows import Sums

Ints = NDArray[np.int64]

Choices = NDArray[np.int32]  # [tokens, 2, top_k]: the experts of each token, and the bits of their weights


def choices_of(experts: NDArray, weights: NDArray) -> Choices:
    """Both in one array, which travels as it is."""
    return np.stack([experts.astype(np.int32), weights.astype(np.float32).view(np.int32)], axis=1)


def present(parts: Ints, count: int) -> NDArray[np.bool_]:
    """To which of so many parts each token goes, [tokens, count], from those of its choices, [tokens, top_k]."""
    found = np.zeros((len(parts), count), bool)
    found.reshape(-1)[np.arange(len(parts))[:, None] * count + parts] = True
    return found


class Copies(NamedTuple):
    """Copies of tokens, one for each part to which a token goes: sorted by part, then by token.

    Attributes:
        first: Where those of each part begin, and the end.
        sums: Of the copies of each token.
    """

    first: Ints
    sums: Sums

    @classmethod
    def of(cls, goes: NDArray[np.bool_]) -> Copies:
        """Of what `present` says."""
        part, token = np.nonzero(goes.T)
        first = np.searchsorted(part, np.arange(goes.shape[1] + 1))
        terms = np.bincount(token, minlength=len(goes))
        return cls(first, Sums(np.argsort(token, kind="stable"), terms, np.ones(len(token), np.float32)))


class Partial(NamedTuple):
    """Sums that a rank makes for another of its node: that one's place, and the first row of its memory for them."""

    holder: int
    first: int
    sums: Sums


class NodePlan:
    """Which tokens of a node become which inputs of its experts; each part is worked out when it is first needed.

    Ranks are named by their places on the node: a holder is one with which tokens lie, a member one that has experts.
    A member's inputs are sorted by expert, then by holder, then by token.

    Args:
        tokens: Choices of those that lie with each rank of the node.
        member: For each expert, the place of its rank; as many as there are ranks for an expert of another node.
        me: This rank's place.

    Attributes:
        experts: [inputs], for which expert each input of this rank is.
        inputs: How many each member has.
        rows: How many rows of memory do for any holder's tokens, and for the sums that others make for it.
        ends: Where the tokens of each holder begin among those of the node, and the end.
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
        slots = np.minimum(between, held[:, np.newaxis])  # sums of a member for a holder, at most
        self._first = np.cumsum(slots, axis=1) - slots
        self.rows = int(max(held.max(), slots.sum(axis=1).max()))

    def _between(self, holder: int, member: int) -> tuple[Ints, Sums]:
        """A holder's choices of a member's experts, and which inputs of the member belong to each of its tokens."""
        tokens, counts = self._tokens[holder], self._counts * self._has[member]
        choice = np.flatnonzero(self._has[member].take(self._chosen[holder]))
        expert = self._chosen[holder][choice].astype(np.min_scalar_type(len(self._member)))  # small numbers sort fast
        others = counts.sum(axis=0) - counts[holder]
        before = np.cumsum(others) - others + counts[:holder].sum(axis=0)  # inputs from other holders, by expert
        where = np.empty_like(choice)
        where[np.argsort(expert, kind="stable")] = np.arange(len(choice)) + np.repeat(before, counts[holder])
        terms = np.bincount(choice // tokens.shape[2], minlength=len(tokens))
        return choice, Sums(where, terms, tokens[:, 1].reshape(-1)[choice].view(np.float32))

    @cached_property
    def by_member(self) -> dict[int, Sums]:
        """Where each member has the tokens that lie with this rank; in the order of sums, which begins with itself."""
        members = sorted(range(len(self._tokens)), key=lambda member: member != self._me)
        return {member: self._between(self._me, member)[1] for member in members}

    @cached_property
    def _mine(self) -> list[tuple[Ints, Sums]]:
        return [self._between(holder, self._me) for holder in range(len(self._tokens))]

    @property
    def by_holder(self) -> list[Sums]:
        """Where this rank has the tokens that lie with each holder."""
        return [sums for _, sums in self._mine]

    @cached_property
    def choices(self) -> Ints:
        """[inputs], the place of each among the choices of all tokens of the node."""
        found = np.empty_like(self.experts)
        for start, (choice, sums) in zip(self.ends[:-1], self._mine, strict=True):
            found[sums.where] = start * self._tokens[0].shape[2] + choice
        return found

    @cached_property
    def weights(self) -> NDArray[np.float32]:
        """[inputs], of what the expert makes of each."""
        return np.concatenate(self._tokens)[:, 1].reshape(-1)[self.choices].view(np.float32)

    @cached_property
    def given(self) -> list[Partial]:
        """The sums that this rank makes for other holders: one for each token that has any of its experts."""
        return [
            Partial(holder, int(self._first[holder, self._me]), sums._replace(terms=sums.terms[sums.terms > 0]))
            for holder, sums in enumerate(self.by_holder)
            if holder != self._me
        ]

    @cached_property
    def taken(self) -> list[Sums]:
        """Where the sums that each other member has made lie in this rank's memory."""
        goes = present(self._member[self._tokens[self._me][:, 0]], len(self._tokens) + 1).T.astype(np.int64, order="C")
        return [
            Sums(first + np.arange(terms.sum()), terms, np.ones(terms.sum(), np.float32))
            for member, (first, terms) in enumerate(zip(self._first[self._me], goes[:-1], strict=True))
            if member != self._me
        ]
