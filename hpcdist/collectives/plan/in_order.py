"""Prepare plans that all ranks start in the same order, such as those of a model's gradient buckets.

Plans in general may start in any order, so each has its own thread or stream. With that promise they can share one.
Importing this module does not start MPI.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, TypeVar

from hpcdist.algorithms.custom import is_own_function
from hpcdist.algorithms.table import EXPLICIT_CODE, LIBRARY, ONE_KERNEL, family_of

if TYPE_CHECKING:
    from hpcdist.collectives.plan.plan import Plan

Run = TypeVar("Run")

LEAST_FOR_A_THREAD = 1 << 16  # bytes; a smaller call takes about as long as handing it to a thread


class Overlap(Enum):
    """How a group of plans can run while the caller computes."""

    CONCURRENT = auto()  # several at a time, and they need polls
    ONE_AT_A_TIME = auto()  # each starts when the one before has completed, and they need polls
    OWN_THREAD = auto()  # a thread completes them in order, without polls
    NONE = auto()  # they must be called, and not started


def in_order(plans: Sequence[Plan], followers: Sequence[Plan], are_alone: bool) -> Overlap:
    """Let `plans` share a thread or a stream where they need one, and return how they overlap. Collective.

    Args:
        plans: The plans.
        followers: More plans in the same order. They may be started even if `plans` must not, but one at a time.
        are_alone: Whether all are on host arrays and one communicator, so that none needs to run beside another.
    """
    algorithms = {plan.algorithm for plan in plans}
    if any(family_of(name) is EXPLICIT_CODE for name in algorithms):
        return _explicit_in_order(plans)
    if are_alone and algorithms == {LIBRARY}:
        return _library_in_order(plans, followers)
    if ONE_KERNEL in algorithms:
        _share_one_stream(plans)
    return Overlap.CONCURRENT


def _runs(plans: Sequence[Plan], kind: type[Run]) -> list[Run]:
    return [plan.unwrapped for plan in plans if isinstance(plan.unwrapped, kind)]


def _explicit_in_order(plans: Sequence[Plan]) -> Overlap:
    from hpcdist.collectives.run.explicit.function import ExplicitRun, check_buckets, share_one_thread

    first = plans[0]
    runs = _runs(plans, ExplicitRun)
    if runs and is_own_function(first.algorithm):
        check_buckets(first.collective.transport, first.algorithm, runs)
    if len(runs) > 1 and share_one_thread(first.collective.transport, first.algorithm, first.accelerator, runs):
        return Overlap.OWN_THREAD
    return Overlap.NONE


def _library_in_order(plans: Sequence[Plan], followers: Sequence[Plan]) -> Overlap:
    """Run the MPI library's collectives one at a time, because they slow each other down."""
    from hpcdist.collectives.run.library.host import BlockingLibraryRun

    runs = _runs([*plans, *followers], BlockingLibraryRun)
    for run in runs[1:]:
        run.share_thread_of(runs[0])
    has_nodes = len(set(plans[0].topology)) > 1  # on one node, a thread would only slow the caller
    largest = max(plan.collective.signature.nbytes for plan in plans)
    if has_nodes and len(plans) > 1 and largest >= LEAST_FOR_A_THREAD:
        return Overlap.ONE_AT_A_TIME
    for run in _runs(plans, BlockingLibraryRun):
        run.expect_only_calls()
    return Overlap.NONE


def _share_one_stream(plans: Sequence[Plan]) -> None:
    from hpcdist.collectives.run.gpu.one_kernel import OneKernelProgram

    kernels = _runs(plans, OneKernelProgram)
    for kernel in kernels[1:]:
        kernel.stream = kernels[0].stream
