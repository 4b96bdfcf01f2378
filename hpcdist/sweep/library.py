"""Force the MPI library to use one of its all-reduce algorithms, so that each can be measured as "library:NAME".

An MPI library chooses among several algorithms, and a tuning file can change that choice (see `hpcdist export`). Open
MPI and MPICH both allow forcing an algorithm at run time through control variables:

- Open MPI's "tuned" component reads the variables when a communicator is created. Each algorithm therefore gets its
  own duplicate communicator. The component's priority is raised above components that ignore the setting, such as
  "han" on several nodes.
- MPICH reads the variables at every call, so they are set for the duration of a sample. Device-level collectives (node
  hierarchy, shared memory) are disabled, because they bypass these algorithms.

"library:auto" is the library's own choice among these algorithms, which a tuning file can also select. It can differ
from the default behaviour with nothing set, which is measured as `record.LIBRARY`.

The bits of a floating-point sum depend on the reduction order. If all algorithms give identical bits, the library is
ignoring the setting, and the sweep raises an error.
"""

from __future__ import annotations

import os
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.agree.arguments import Arguments, validated
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.run.library.host import LibraryCall
from hpcdist.mpi.collective_errors import agree
from hpcdist.mpi.cvars import Control, setting
from hpcdist.sweep.record import FIXED
from hpcdist.sweep.timing import sample

AUTO = "auto"
CHECK_SAMPLES, CHECK_ITERATIONS = 7, 10  # for timing the same-call check
HIGHEST = 100  # Open MPI's maximum component priority
SEGMENT = 1 << 20  # bytes; the segment size that Open MPI's default rules use for the segmented ring


@dataclass(frozen=True)
class ForcedAlgorithm:
    """A forced MPI library algorithm: to use it, call `comm.Allreduce` inside the context manager `chosen()`."""

    comm: MPI.Intracomm
    chosen: Callable[[], AbstractContextManager[object]] = nullcontext
    segment_nbytes: int | None = None


class Library(ABC):
    """Access to the individual all-reduce algorithms of an MPI library. Treat all methods as collective."""

    names: tuple[str, ...]

    def segments(self, name: str, asked: Sequence[int | None]) -> Sequence[int | None]:
        """Return the segment sizes in `asked` that algorithm `name` supports, or (None,) if it is not segmented."""
        return (None,)

    @abstractmethod
    def forced(self, name: str, segment_nbytes: int | None = None) -> ForcedAlgorithm:
        """Return a handle through which `MPI_Allreduce` uses the MPI library's algorithm `name`.

        `segment_nbytes` applies only to algorithms that split messages into segments.
        """

    def close(self) -> None:  # noqa: B027, optional for subclasses
        """Free the resources, such as duplicate communicators, that were created to force algorithms."""


class OpenMpi(Library):
    """The all-reduce algorithms of Open MPI's "tuned" component.

    Raises:
        LookupError: If the library lacks a required control variable.
        ValueError: If a dynamic rules file is active.
    """

    SEGMENTED = "segmented_ring"

    def __init__(self, comm: MPI.Intracomm):
        self.comm = comm
        self.dynamic = Control("coll_tuned_use_dynamic_rules")
        self.priority = Control("coll_tuned_priority")
        self.algorithm = Control("coll_tuned_allreduce_algorithm")
        self.segment = Control("coll_tuned_allreduce_algorithm_segmentsize")
        file = Control("coll_tuned_dynamic_rules_filename").text
        if self.dynamic.value:
            _refuse(file, "OMPI_MCA_coll_tuned_dynamic_rules_filename")
        self.values = {(AUTO if not value else name): value for name, value in self.algorithm.labels().items()}
        self.names = tuple(FIXED + name for name in self.values)
        self.made: dict[tuple[str, int], MPI.Intracomm] = {}

    def segments(self, name: str, asked: Sequence[int | None]) -> Sequence[int | None]:
        """Return the segment sizes, in bytes, at which to measure Open MPI's algorithm `name`.

        Only the segmented ring has any: the nonzero sizes in `asked`, or 1 MiB by default. Other algorithms get
        (None,).
        """
        if name != FIXED + self.SEGMENTED:
            return (None,)
        return [segment for segment in asked if segment] or [SEGMENT]

    def forced(self, name: str, segment_nbytes: int | None = None) -> ForcedAlgorithm:
        """Return a handle with a cached duplicate communicator that always uses algorithm `name`."""
        short, segment = name.removeprefix(FIXED), segment_nbytes or 0
        if (short, segment) not in self.made:
            value = self.values[short]
            with setting({self.dynamic: 1, self.priority: HIGHEST, self.algorithm: value, self.segment: segment}):
                self.made[short, segment] = self.comm.Dup()
        return ForcedAlgorithm(self.made[short, segment], segment_nbytes=segment or None)

    def close(self) -> None:
        """Free the duplicate communicators that were created to force individual algorithms."""
        for comm in self.made.values():
            comm.Free()
        self.made.clear()


class Mpich(Library):
    """The device-independent all-reduce algorithms of MPICH.

    Raises:
        LookupError: If the library lacks a required control variable.
        ValueError: If a tuning file is active.
    """

    FILE = "MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE"
    ABSENT = "ccl"  # needs a GPU vendor's library; without one, MPICH falls back to another algorithm

    def __init__(self, comm: MPI.Intracomm):
        self.comm = comm
        self.algorithm = Control("MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM")
        self.device = Control("MPIR_CVAR_ALLREDUCE_DEVICE_COLLECTIVE")
        self.values = {name: value for name, value in _in_order(self.algorithm.description) if name != self.ABSENT}
        self.names = tuple(FIXED + name for name in self.values)
        _refuse(os.environ.get(self.FILE, ""), self.FILE)  # the control variable reads as empty even if set

    def forced(self, name: str, segment_nbytes: int | None = None) -> ForcedAlgorithm:
        """Return a handle whose context manager makes MPICH use the all-reduce algorithm `name`."""
        value = self.values[name.removeprefix(FIXED)]
        return ForcedAlgorithm(self.comm, partial(setting, {self.device: 0, self.algorithm: value}))


def _refuse(file: str, variable: str) -> None:
    """Raise ValueError if the environment variable `variable` names an MPI tuning `file`.

    A tuning file could override the algorithm that the sweep forces.
    """
    if file:
        raise ValueError(
            f"the tuning file {file} is active and could override the algorithms being measured; unset {variable}"
        )


def _in_order(description: str) -> list[tuple[str, int]]:
    """Parse (name, value) pairs from an MPICH variable's description, which lists one value per line in order.

    MPICH provides no MPI_T enumeration for the variable.
    """
    return [(name, value) for value, name in enumerate(re.findall(r"^(\w+) +- ", description, re.MULTILINE))]


def find(comm: MPI.Intracomm) -> Library:
    """Return an object that can force each all-reduce algorithm of the MPI library in use. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, if the library's algorithms cannot be forced individually.
    """
    found, problem = _try(comm)
    agree(comm, found is not None, f"--library-algorithms: {problem}")
    assert found  # otherwise agree() has raised on all ranks
    alike = comm.size > 2 and len({_result(found.forced(name)) for name in found.names}) == 1
    agree(comm, not alike, "--library-algorithms: the MPI library ignores the forced all-reduce algorithm")
    return found


def _try(comm: MPI.Intracomm) -> tuple[Library | None, str]:
    version = MPI.Get_library_version()
    try:
        if "Open MPI" in version:
            return OpenMpi(comm), ""
        if "MPICH" in version:
            return Mpich(comm), ""
    except (LookupError, ValueError, OSError) as error:
        return None, str(error)
    return None, f"only Open MPI and MPICH are supported, but the MPI library is {version[:60]!r}"


def _result(forced: ForcedAlgorithm) -> bytes:
    """All-reduce random floats with a forced algorithm, and return the result's bytes as a fingerprint.

    Rounding depends on the reduction order, so different algorithms usually give different bytes.
    """
    comm = forced.comm
    numbers = np.random.default_rng(comm.rank).standard_normal(64 * comm.size)
    with forced.chosen():
        comm.Allreduce(MPI.IN_PLACE, numbers)
    return numbers.tobytes()


def check_seconds(comm: MPI.Intracomm) -> float:
    """Return the time that a blocking call needs before it can call the MPI library. Collective.

    That is the validation of its arguments, and the check that all ranks make the same call.
    """
    blocking, given = calls_of(comm), Arguments("allreduce", np.zeros(1), None)

    def check() -> None:
        LibraryCall(comm, validated(given, blocking.transport))
        blocking.same_call(0)

    times = np.array([sample(comm, check, CHECK_ITERATIONS, warm=True) for _ in range(CHECK_SAMPLES)])
    comm.Allreduce(MPI.IN_PLACE, times, MPI.MAX)
    return float(np.median(times))
