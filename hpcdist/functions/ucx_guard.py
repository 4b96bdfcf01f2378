"""Keep a user's function from crashing in MPI under `hpcdist run --cuda-aware`.

The UCX wheel lets Open MPI send GPU memory, but Open MPI's own code still reads and copies it on the host.

So `Allreduce` and most other collectives crash on GPU arrays, as do `Bsend`, `Sendrecv_replace`, `Pack`, `Reduce_local`
and non-contiguous datatypes. hpcdist prevents these crashes only within an all-reduce function of (comm, buffer).
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from types import FrameType
from typing import Any

from mpi4py import MPI

from hpcdist.device import accelerator_of, cuda_aware
from hpcdist.functions.call_sites import before_mpi_calls
from hpcdist.functions.calls import CALLS, Call, Mode
from hpcdist.functions.stand_in import Below, Bound, StandIn, copy_of, parts_of
from hpcdist.launch import ucx
from hpcdist.mpi.library import is_from_conda, libraries, missing_variables

# The group is a collective of `cuda_aware.COLLECTIVES`, or a scan.
COLLECTIVE = re.compile(rf"i?(?:neighbor_)?({'|'.join(cuda_aware.COLLECTIVES)}|scan|exscan)(?:v|w|_block)?(?:_init)?")
# These always touch the array on the host. `GuardedComm` replaces the last two by calls that do not.
ON_HOST = re.compile(r"(Pack|Unpack)(_external)?|Reduce_local|Bsend(_init)?|Ibsend|(Is|S)endrecv_replace")


@cache
def _crashes(collective: str) -> bool:
    library = next(iter(libraries()), "")
    if cuda_aware.known(library, os.environ, collective).aware is None:
        cuda_aware.probe_once(library, collective)
    return cuda_aware.known(library, os.environ, collective).aware is False


def _is_contiguous(datatype: MPI.Datatype) -> bool:
    """Return whether MPI sends `datatype` as it lies in memory, without packing it on the host."""
    if datatype.is_predefined:
        return True
    if datatype.combiner not in (MPI.COMBINER_DUP, MPI.COMBINER_CONTIGUOUS, MPI.COMBINER_VECTOR):
        return False
    (base,) = datatype.Get_contents()[-1]
    is_contiguous = _is_contiguous(base) and datatype.Get_extent() == (0, datatype.size)
    if not base.is_predefined:
        base.Free()
    return is_contiguous


def _refuse_derived_datatypes(name: str, arguments: Iterable[Any]) -> None:
    for message in arguments:
        datatype = message[-1] if isinstance(message, list | tuple) and message else None
        if isinstance(datatype, MPI.Datatype) and not _is_contiguous(datatype) and accelerator_of(message[0]):
            raise RuntimeError(
                f"this MPI's {name} crashes on GPU arrays with a derived datatype; copy the elements into one array, "
                "and send that. See docs/gpu.md"
            )


def _refuse_crash(name: str, arguments: list[Any]) -> None:
    """Raise RuntimeError if mpi4py's call `name` would crash on its `arguments`."""
    if not (name[:1].isupper() and any(accelerator_of(parts_of(each)[0]) for each in arguments)):
        return
    _refuse_derived_datatypes(name, arguments)
    if ON_HOST.fullmatch(name):
        raise RuntimeError(f"this MPI's {name} crashes on GPU arrays; use CuPy, Sendrecv or Isend. See docs/gpu.md")
    if (match := COLLECTIVE.fullmatch(name.lower())) and _crashes("allreduce" if "scan" in match[1] else match[1]):
        remedy = "conda-forge's Open MPI also has Allreduce"
        if is_from_conda():
            remedy = f"export {missing}" if (missing := missing_variables()) else "use those"
        raise RuntimeError(
            f"this MPI's {name} crashes on GPU arrays. --cuda-aware covers only messages, such as Sendrecv; "
            f"{remedy}. See docs/gpu.md"
        )


def _checked(name: str, refuse: Callable[[str, list[Any]], None]) -> Callable[..., Any]:
    """Return the method `name` of `GuardedComm`, which first lets `refuse` see its arguments."""

    def checked(comm: GuardedComm, *arguments: Any, **keywords: Any) -> Any:
        refuse(name, [*arguments, *keywords.values()])
        return getattr(super(GuardedComm, comm), name)(*arguments, **keywords)

    return checked


class GuardedComm(
    StandIn, intercepts=lambda call: call.replaces or (call.mode is Mode.BUFFERED and not call.is_pickled)
):
    """Avoids the calls that pack a message on the host, and has a `_checked` method for each other one."""

    def intercept(self, call: Call, bound: Bound, below: Below) -> Any:
        """See `StandIn`."""
        if not accelerator_of(parts_of(bound["sendbuf"])[0]):
            return below(call, bound)
        if call.replaces and (copy := copy_of(bound["sendbuf"])) is not None:
            return below(CALLS[call.name.removesuffix("_replace")], {**bound, "sendbuf": copy})
        arrays = "GPU arrays with a derived datatype" if call.replaces else "GPU arrays"
        raise RuntimeError(f"this MPI's {call.name} crashes on {arrays}; use Sendrecv or Isend. See docs/gpu.md")


for _name in dir(MPI.Intracomm):
    if _name[0].isupper() and COLLECTIVE.fullmatch(_name.lower()):
        setattr(GuardedComm, _name, _checked(_name, _refuse_crash))
    elif _name[0].isupper() and _name in CALLS and _name not in vars(GuardedComm):
        setattr(GuardedComm, _name, _checked(_name, _refuse_derived_datatypes))


def guarding_other_calls() -> AbstractContextManager[None]:
    """Return a slow context that also refuses the calls on other objects, such as `MPI.COMM_WORLD` or `MPI.SUM`."""

    def observe(_: FrameType, call: str, operands: list[Any]) -> None:
        if not isinstance(operands[0], GuardedComm):
            _refuse_crash(call, operands)

    return before_mpi_calls(observe) if ucx.is_selected(os.environ) else nullcontext()


def guarded(comm: MPI.Intracomm) -> MPI.Intracomm:
    """Return `comm`, or under the UCX wheel one with the same handle that avoids calls that would crash."""
    return GuardedComm.over(comm) if ucx.is_selected(os.environ) else comm
