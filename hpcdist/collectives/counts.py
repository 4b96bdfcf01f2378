"""Describe the unequal counts of a blocking call for the engine, and check that those of an all-to-all pair up."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from operator import mul
from struct import Struct

import numpy as np
from xxhash import xxh3_64_intdigest

from hpcdist.collectives.arguments import Arguments, checked_counts
from hpcdist.collectives.executor.host.arguments import RunArguments
from hpcdist.collectives.executor.host.executor import Executor
from hpcdist.collectives.programs import identity_of
from hpcdist.collectives.size_classes import CallKind, SizeClasses
from hpcdist.device.buffers import address_of
from hpcdist.device.paths import AUTO
from hpcdist.errors import ArgumentError

MODULUS = 1 << 63
GATHERING = CallKind("allgather", np.dtype(np.int64), "sum", AUTO, purpose="the counts of an all-to-all")

# The chunk offsets (int64) of the input and of the output, each followed by the total; the elements in the largest
# chunk of any rank; and what the ranks compare in place of the count.
AgreedCounts = tuple[bytes, bytes, int, int]


class UnequalCounts:
    """Reads the counts of one communicator's calls. It avoids NumPy's functions, which take longer than a call."""

    def __init__(self, executor: Executor, programs: SizeClasses) -> None:
        self._executor = executor
        self._programs = programs
        self._rank = rank = executor.transport.rank
        self._size = size = executor.transport.size
        self._pack = Struct(f"{size + 1}q").pack
        self._send_hashes = [identity_of(rank, peer) | 1 for peer in range(size)]
        self._receive_hashes = [identity_of(peer, rank) | 1 for peer in range(size)]
        gathered = np.zeros((size, 2), np.int64)
        self._largest, self._hashes = (column.data for column in gathered.T)
        self._gathering = RunArguments(address_of(gathered), address_of(gathered), length=gathered.size)

    def agree(self, given: Arguments) -> AgreedCounts | None:
        """Describe the counts of a call. Return None if the ranks turn out to disagree.

        Each rank of an all-to-all knows only its own counts, so the ranks first all-gather two numbers: their largest
        count, and a hash of their counts. The hashes cancel out if every rank expects what its peers send.

        Raises:
            InvalidCallError: Before any communication, if this rank's counts are invalid.
        """
        sent = checked_counts("counts", given.counts, self._size)
        source = self._pack(0, *accumulate(sent))
        if given.collective != "alltoall":
            return source, source, max(sent), xxh3_64_intdigest(source) >> 1
        received = checked_counts("out_counts", given.out_counts, self._size)
        balance = sum(map(mul, sent, self._send_hashes)) - sum(map(mul, received, self._receive_hashes))
        self._largest[self._rank] = max(sent + received)
        self._hashes[self._rank] = balance % MODULUS
        program = self._programs.get(GATHERING, 2 * self._size).loaded
        if not self._executor.run(program, self._gathering, self) or sum(self._hashes) % MODULUS:
            return None
        return source, self._pack(0, *accumulate(received)), max(self._largest), 0


def compare_counts(counts: Sequence[tuple[list[int], list[int]]]) -> None:
    """Raise ArgumentError if a rank of an all-to-all expects another count than its peer sends."""
    sent = np.array([send_counts for send_counts, _ in counts])
    expected = np.array([receive_counts for _, receive_counts in counts])
    mismatches = np.argwhere(sent != expected.T)
    if len(mismatches):
        sender, receiver = mismatches[0].tolist()
        raise ArgumentError(
            f"the ranks' counts do not match: rank {sender} has counts[{receiver}]={sent[sender, receiver]}, but rank "
            f"{receiver} has out_counts[{sender}]={expected[receiver, sender]}"
        )
