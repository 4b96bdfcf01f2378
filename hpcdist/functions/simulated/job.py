"""A function on the ranks of one `World`: load it, call it, and judge the sums that it leaves."""

from __future__ import annotations

import inspect
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms.custom import EXPLICIT, EXPLICIT_MAIN, is_supported
from hpcdist.functions.loading import HOW_TO_BE_LOSSY, Function, load_own_function
from hpcdist.functions.places import is_users_file, place_of, shortened
from hpcdist.functions.simulated.buffers import reason_for
from hpcdist.functions.simulated.collectives import Intracomm
from hpcdist.functions.simulated.communicators import GIVEN
from hpcdist.functions.simulated.modules import DeviceArray, isinstance_as_in_cupy
from hpcdist.functions.simulated.world import Fault, Limits, Rank, World
from hpcdist.functions.wrong_sums import Sums, first_run, named
from hpcdist.util.paths import GivenPath
from hpcdist.util.sizes import abridged, plural
from hpcdist.util.user_code import forget_files

UNLOADABLE = "cannot be loaded"  # a kind of fault
DIGIT_BITS = 3  # for the number of times that a rank is counted
DIGITS = 8  # of that size in a float32
MOST_COUNTED = 64  # ranks whose terms are counted in a wrong sum
LEAST_STORE = 1 << 14  # elements of the array whose slices are the buffers
SHORTEST_EXPLAINED = 64  # elements
SMALL_ERROR = 0.1  # a missing or doubled term changes a sum by at least 1
LOSSY_ERROR = 0.5


class Outcome(NamedTuple):
    """The buffer of each rank after a call, and what the function has returned there."""

    results: list[NDArray]
    returned: list[Any]


def _load(name: str) -> Function:
    if name not in EXPLICIT_MAIN:
        forget_files()
        os.chdir(GivenPath())  # the ranks share this process, and the file may have changed folder for the last one
        return load_own_function(name)
    from hpcdist import explicit

    scatter_reduce, all_gather = explicit.ALGORITHMS[name.removeprefix(EXPLICIT)]

    def allreduce(comm: Any, buffer: Any) -> None:
        scatter_reduce(comm, buffer)
        all_gather(comm, buffer)

    return allreduce


class Job:
    """The function `name`, imported anew by each rank of a new world.

    Attributes:
        is_supported: Whether the function exists for this number of ranks.
        mentions_cupy: Whether the function's own files do.
        on_gpu: Whether the buffers stand for CuPy arrays. By default they do if the files mention CuPy.
        dtype: That of the buffers.

    Raises:
        NoVerdictError: From any method, if the function makes a call that is not simulated, or does not end.
    """

    def __init__(self, name: str, nodes: Sequence[int], limits: Limits) -> None:
        self.world = World(nodes, limits)
        self._functions: dict[int, Function] = {}
        self.comms = [Intracomm(GIVEN) for _ in nodes]
        self._buckets: dict[tuple[int, int], NDArray] = {}  # by rank and length
        self._stores = [np.zeros(0) for _ in nodes]  # of which each rank's latest buckets are slices
        self.is_supported = True
        self.world.call(lambda rank: self._load(rank, name))
        files = (getattr(module, "__file__", None) or "" for module in self.world.ranks[0].modules.modules.values())
        self.mentions_cupy = any(is_users_file(file) and b"cupy" in Path(file).read_bytes() for file in files)
        self.on_gpu = self.mentions_cupy
        self.dtype = "float32"

    def _load(self, rank: Rank, name: str) -> None:
        try:
            self._functions[rank.number] = function = _load(name)
            self.is_supported = is_supported(function, len(self.world.ranks))
            if not self.is_supported:
                rank.fail(UNLOADABLE, f"{name} does not support {plural(len(self.world.ranks), 'rank')}")
        except ValueError as error:
            place = place_of(error.__cause__ or error)
            rank.fail(UNLOADABLE, f"{error}" + (f" ({rank}, at {place})" if place else ""))

    def call(self, *inputs: NDArray[np.float32]) -> list[Outcome] | Fault:
        """Call the function on each of `inputs`, which has a row for each rank. No barrier separates the calls.

        As in training, several calls use one slice of a longer array again, which starts where those of other lengths
        do. Each third call gets a new array.
        """
        outcomes = [Outcome([*terms], [None] * len(terms)) for terms in inputs]

        def body(rank: Rank) -> None:
            number = rank.number
            for call, (results, returned) in enumerate(outcomes):
                is_bucket = len(inputs) > 1 and call % 3 != 2
                buffer = self._bucket(number, results[number].size) if is_bucket else self._array(results[number].size)
                buffer[:] = results[number]
                returned[number] = self._call_function(rank, buffer)
                results[number] = np.asarray(buffer).astype(np.float32, copy=is_bucket)

        fault = self.world.outcome or self.world.call(body)
        return fault if isinstance(fault, Fault) else outcomes

    def call_on(self, buffers: Sequence[NDArray]) -> Fault | None:
        """Call the function once, on each rank's own array, and return the first fault of its MPI calls."""
        fault = self.world.outcome or self.world.call(lambda rank: self._call_function(rank, buffers[rank.number]))
        return fault if isinstance(fault, Fault) else None

    def reverse_ranks(self) -> None:
        """Give the following calls a new communicator, in which the ranks have the reverse order."""

        def split(rank: Rank) -> None:
            self.comms[rank.number] = self.comms[rank.number].Split(0, -rank.number)

        self.world.call(split)

    def _call_function(self, rank: Rank, buffer: NDArray) -> Any:
        for module in rank.modules.modules.values() if self.on_gpu else ():
            vars(module).setdefault("isinstance", isinstance_as_in_cupy)
        returned = self._functions[rank.number](self.comms[rank.number], buffer)
        for operation in rank.open:
            if operation.has_peer:
                text = f"{rank} returns without a Wait for its {operation}, at {operation.place}"
                rank.fail(f"open {operation.place}", text)
        return returned

    @property
    def definition(self) -> str:
        """The function's place in the user's files, for a message."""
        code = getattr(inspect.unwrap(self._functions[0]), "__code__", None)
        return f"the function at {shortened(code.co_filename)}:{code.co_firstlineno}" if code else "the function"

    def _array(self, length: int) -> NDArray:
        return (DeviceArray if self.on_gpu else np.ndarray)(length, self.dtype)

    def _bucket(self, rank: int, length: int) -> NDArray:
        if (rank, length) not in self._buckets:
            if self._stores[rank].size < length + 2:
                self._stores[rank] = self._array(max(length + 2, LEAST_STORE))
            self._buckets[rank, length] = self._stores[rank][1 : length + 1]
        return self._buckets[rank, length]

    def fault_for(
        self, *inputs: NDArray[np.float32], explains: bool = False, exponents: Sequence[int] = ()
    ) -> Fault | None:
        """Call the function on `inputs` times 2 to the `exponents`, and return what is wrong.

        If it `explains`, it calls the function again.
        """
        scale = np.resize(np.exp2(exponents, dtype=np.float32), inputs[0].shape[1] if exponents else 0)
        outcomes = self.call(*(terms * scale if exponents else terms for terms in inputs))
        if isinstance(outcomes, Fault):
            return outcomes
        for call, (terms, outcome) in enumerate(zip(inputs, outcomes, strict=True)):
            for result in outcome.results if exponents else ():
                result /= scale
            if fault := self._fault_of(terms, outcome, explains, is_alone=len(inputs) == 1 and not exponents):
                later = [f"this is call {call + 1} in a row with that length"] if call else []
                return Fault(fault.kind, [*fault.lines, *later])
        return None

    @property
    def is_lossy(self) -> bool:
        """Whether the function declares that it rounds on purpose."""
        return getattr(self._functions.get(0), "lossy", False) is True

    def _fault_of(self, terms: NDArray[np.float32], outcome: Outcome, explains: bool, is_alone: bool) -> Fault | None:
        size = len(terms)
        tolerance = (size + 1) * 2 * size * float(np.finfo(np.float32).eps)  # for any order of additions
        sums = Sums(terms.sum(0, np.float64), LOSSY_ERROR if self.is_lossy else tolerance, size)
        first = outcome.results[0]
        differing = [rank for rank, result in enumerate(outcome.results) if not np.array_equal(result, first)]
        wrong = [rank for rank in dict.fromkeys([0, *differing]) if sums.errors_of(outcome.results[rank]).any()]
        if wrong:
            mistakes = {
                sums.usual_mistake(terms[rank], outcome.results[rank], outcome.returned[rank]) for rank in range(size)
            }
            # A function that drops a remainder leaves a short buffer unchanged too.
            if len(mistakes) == 1 and first.size >= max(size, SHORTEST_EXPLAINED) and (mistake := mistakes.pop()):
                return Fault(mistake, [mistake])
            text = self._wrong_sum(terms, sums, wrong[0], outcome.results[wrong[0]], is_alone) if explains else ""
            return Fault("wrong sum", [f"wrong sum: {text}"])
        if not differing:
            return None
        other = outcome.results[differing[0]]
        index = int(np.argmax(other != first))
        return Fault(
            "rounding",
            [
                f"the ranks round differently: buffer[{index}] is {first[index]!s} on rank 0, but {other[index]!s} on "
                f"rank {differing[0]}",
                "their weights would drift apart in training; all ranks must add in one order, or get one rank's sum",
            ],
        )

    def _wrong_sum(self, terms: NDArray[np.float32], sums: Sums, rank: int, result: NDArray, is_alone: bool) -> str:
        """Describe the first wrong elements of `rank`. Only for a call that `is_alone` do others show their terms."""
        errors = sums.errors_of(result)
        part = first_run(errors)
        index = part.start
        where = f"on rank {rank}, {named(part)}"
        if np.isnan(result[index]) and (reason := reason_for(result[index])):
            return f"{where} is undefined, because {reason}"
        if (largest := np.abs(result - sums.total).max()) < SMALL_ERROR and errors.sum() > 1:
            return f"{where} is off by up to {largest:.2g} of a term, more than float32 loses; {HOW_TO_BE_LOSSY}"
        counts = self._counts(terms.shape, rank) if is_alone else None
        if counts is not None:
            part = slice(index, index + first_run((errors & (counts == counts[:, [index]]).all(0))[index:]).stop)
            where = f"on rank {rank}, {named(part)}"
            held = counts[:, index] @ terms.astype(np.float64)  # at each position, the sum over these ranks
            source = int(np.argmin(np.abs(held - result[index])))
            is_held = np.abs(held[source] - result[index]) < 1e-4
            if (counts[:, index] != 1).any():
                misplaced = "" if is_held and source == index else ", and has terms of other elements"
                return f"{where} {_in_words(counts[:, index])}{misplaced}"
            if is_held and source != index:
                return f"{where} holds the sums that belong to the elements from buffer[{source}] on"
        return f"{where} is wrong: buffer[{index}] is {result[index]!s}, and should be {sums.total[index]:.7g}"

    def _counts(self, shape: tuple[int, ...], rank: int) -> NDArray[np.int64] | None:
        """Return how often each rank's term is in each sum of `rank`, or None if the function does not just add."""
        if shape[0] > MOST_COUNTED:
            return None
        counts = np.zeros(shape, np.int64)
        for first in range(0, shape[0], DIGITS):
            shifts = DIGIT_BITS * np.arange(min(DIGITS, shape[0] - first))[:, None]
            marks = np.zeros(shape, np.float32)
            marks[first : first + DIGITS] = 1 << shifts
            outcomes = self.call(marks, np.ones(shape, np.float32))
            if isinstance(outcomes, Fault):
                return None
            marked, totals = (np.nan_to_num(outcome.results[rank]) for outcome in outcomes)
            counts[first : first + DIGITS] = marked.astype(np.int64) >> shifts & (1 << DIGIT_BITS) - 1
        return counts if np.array_equal(counts.sum(0), totals) else None


def _in_words(counts: NDArray[np.int64]) -> str:
    """Return a predicate such as "lacks rank 2, and has ranks 0, 1 twice"."""
    clauses = []
    for count in sorted({*counts.tolist()} - {1}):
        ranks = np.flatnonzero(counts == count).tolist()
        which = f"{'ranks' if ranks[1:] else 'rank'} {abridged(ranks)}"
        clauses.append(f"has {which} {'twice' if count == 2 else plural(count, 'time')}" if count else f"lacks {which}")
    return ", and ".join(clauses)
