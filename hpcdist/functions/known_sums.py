"""Check a user's all-reduce function against known sums, on the ranks of a real job."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import ml_dtypes
import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from hpcdist.device import accelerator_of
from hpcdist.errors import ArgumentError

logger = logging.getLogger(__name__)

MUST_SUM_IN_PLACE = "the function must sum in place, and what it returns is ignored"
MUST_WAIT_FOR_GPU = "on a GPU, it must also wait for the current stream before MPI reads what it has computed"
PERIOD = 251  # elements after which the test data repeats; a prime, so that chunks differ
PERIODS_AT_ONCE = 4096  # that are compared in float64
MOST_TERMS = 64  # of a known sum. Each is at most 4, so bfloat16 holds every partial sum exactly.

WARNINGS: dict[str, str] = {}  # for each function that gets fractions wrong


class WrongFunctionError(ArgumentError):
    """A user's function has failed the check against a known sum."""


def usual_mistakes(buffer: Any) -> str:
    """Return the advice for a function that sums an array like `buffer` wrongly."""
    return f"{MUST_SUM_IN_PLACE}; {MUST_WAIT_FOR_GPU}" if accelerator_of(buffer) else MUST_SUM_IN_PLACE


def check_sums(comm: MPI.Intracomm, name: str, buffer: Any, trial: Callable[[NDArray], NDArray]) -> None:
    """Run a user's function on a sum that is exact in any order, and on fractions, which show it. Collective."""
    generator = np.random.default_rng(comm.rank)
    terms = generator.integers(1, 5, PERIOD)
    terms[(np.arange(PERIOD) + comm.rank) % -(-comm.size // MOST_TERMS) != 0] = 0
    total = np.empty_like(terms)
    comm.Allreduce(terms, total)
    wrong = np.count_nonzero(trial(terms) != np.resize(total.astype(buffer.dtype), buffer.size))
    wrong = max(comm.allgather(wrong))
    where = f"{buffer.size} elements of {buffer.dtype} on {comm.size} ranks"
    if wrong:
        raise WrongFunctionError(f"{name} gets {wrong} of the sums of {where} wrong; {usual_mistakes(buffer)}")
    fractions = random_terms(comm.rank, buffer.dtype)
    rounded = trial(fractions)
    if len(set(comm.allgather(xxh3_64_intdigest(rounded.tobytes())))) > 1:
        raise WrongFunctionError(
            f"{name} rounds the sums of {where} differently on each, so their weights would drift apart; all ranks "
            "must get the same bits"
        )
    problem = error_of_sum(comm, fractions, rounded)
    if problem and comm.rank == 0 and name not in WARNINGS:
        WARNINGS[name] = f"{name} is wrong for fractions ({where}): {problem}"
        logger.warning("hpcdist: %s", WARNINGS[name])


def random_terms(rank: int, dtype: np.dtype) -> NDArray:
    """Return `PERIOD` numbers for a rank to repeat. Floats use all their digits, and are small, like gradients."""
    generator = np.random.default_rng(rank)
    terms = generator.integers(1, 5, PERIOD) if dtype.kind == "i" else generator.normal(scale=0.1, size=PERIOD)
    return terms.astype(dtype)


def error_of_sum(comm: MPI.Intracomm, terms: NDArray, result: NDArray) -> str:
    """Describe how far `result` is from the sum of the ranks' repeated `terms`, beyond rounding. Collective."""
    sums = np.array([terms, abs(terms)], np.float64)
    comm.Allreduce(MPI.IN_PLACE, sums)
    total, magnitudes = sums
    tolerance = np.zeros(PERIOD)
    if terms.dtype.kind != "i":  # the bound for any order of additions, which also covers that of `total`
        limits = ml_dtypes.finfo(terms.dtype)
        tolerance = comm.size * (float(limits.eps) * magnitudes + float(limits.smallest_subnormal))
    wrong = 0
    largest = 0.0
    for start in range(0, result.size, PERIODS_AT_ONCE * PERIOD):
        piece = result[start : start + PERIODS_AT_ONCE * PERIOD].astype(np.float64)
        errors = np.nan_to_num(abs(piece - np.resize(total, piece.size)), nan=np.inf, posinf=np.inf)
        wrong += int(np.count_nonzero(errors > np.resize(tolerance, piece.size)))
        largest = max(largest, float(errors.max()))
    wrong, largest = max(comm.allgather((wrong, largest)))
    typical = float(np.sqrt(np.mean(total**2)))
    return f"{wrong} sums are off by up to {largest:.3g}, where a typical sum is {typical:.3g}" if wrong else ""
