"""The lowercase `allreduce`, which sums NumPy arrays without pickling them.

The ranks may pass objects of different types, so they must agree first. A rank with a suitable array passes an offer,
a short description of it, to mpi4py's `allreduce` in its place. If all offers match, the ranks reduce their arrays as
buffers. Without any offer, that call is the whole reduction. Otherwise all ranks repeat it with the objects.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial, wraps
from time import perf_counter_ns
from typing import Any

from mpi4py import MPI

from hpcdist.dropin.report import BUFFERS, FASTER, NOT_COVERED, CallReport, nbytes_of
from hpcdist.dropin.router import THREAD, Routers
from hpcdist.kernels.extension import ENGINE, load
from hpcdist.mpi.world import launcher_problem, refuse_lone_world
from hpcdist.util.signals import DeferredSignals

NO_OFFER = b"hpcdist.dropin offer 9c41e7b2:"  # the start of every offer, and by itself the result of a mismatch
CODES = "ilqILQfdFD"  # of the dtypes; Open MPI's sums of narrower integers saturate, where NumPy's wrap around
SMALLEST = 1 << 14  # bytes; pickling a smaller array takes less time than the agreement


def is_offer(value: Any) -> bool:
    """Return whether an operand or a result is an offer, or the result of a mismatch."""
    return type(value) is bytes and value.startswith(NO_OFFER)


def add_or_match(no_offer: bytes, left: Any, right: Any) -> Any:
    """Return the sum of two objects. If one is an offer, return it if both are equal, and otherwise `no_offer`."""
    if not (is_offer(left) or is_offer(right)):
        return left + right
    return left if is_offer(left) and is_offer(right) and left == right else no_offer


def _is_suitable(array: Any) -> bool:
    """Return whether `array + array` is a plain array of the same dtype and layout, and worth an offer."""
    numpy = sys.modules.get("numpy")
    if not numpy or type(array) is not numpy.ndarray or array.nbytes < SMALLEST:
        return False
    dtype, flags = array.dtype, array.flags
    return flags.c_contiguous and flags.aligned and dtype.isnative and dtype.metadata is None and dtype.char in CODES


def allreduce_method(routers: Routers, report: CallReport | None, buffer_method: Callable[..., Any]) -> Any:
    """Return the method `allreduce`. `buffer_method` runs `Allreduce`, and with a report returns its path."""
    library, extension = MPI.Comm.allreduce, load(ENGINE).module
    add = partial(extension.add_or_match if extension else add_or_match, NO_OFFER)
    is_lone = MPI.Is_initialized() and MPI.COMM_WORLD.size == 1 and launcher_problem(os.environ)

    def summed(comm: MPI.Intracomm, sendobj: Any) -> tuple[Any, int]:
        if _is_suitable(sendobj) and (router := routers.of(comm)) and router.is_usable:
            with DeferredSignals():
                offer = NO_OFFER + f"{sendobj.dtype.str}{sendobj.shape}".encode()
                if library(comm, offer, add) != offer:
                    return library(comm, sendobj), BUFFERS
                result = sys.modules["numpy"].empty_like(sendobj)
                return result, buffer_method(comm, sendobj, result)
        result = library(comm, sendobj, add)
        if is_offer(result):
            return library(comm, sendobj), BUFFERS
        return result, FASTER if nbytes_of(sendobj) else NOT_COVERED

    @wraps(library)
    def allreduce(self: MPI.Intracomm, sendobj: Any, op: Any = MPI.SUM) -> Any:
        if is_lone:
            refuse_lone_world(self)
        began = perf_counter_ns()
        result, path = summed(self, sendobj) if op is MPI.SUM else (library(self, sendobj, op), NOT_COVERED)
        if report and not THREAD.is_in_hpcdist:
            report.record("allreduce", path, nbytes_of(sendobj), perf_counter_ns() - began)
        return result

    if report or is_lone or not extension:
        return allreduce
    bound = allreduce, library, MPI.SUM, add, NO_OFFER
    return extension.as_method(wraps(library)(partial(extension.sum_objects, bound)))
