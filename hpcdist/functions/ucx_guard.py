"""Keep a user's function from crashing in MPI under `hpcdist run --cuda-aware`.

The UCX wheel lets Open MPI send GPU memory, but Open MPI's own code still reads and copies it on the host.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from typing import Any

from mpi4py import MPI

from hpcdist.device import accelerator_of, cuda_aware
from hpcdist.functions.calls import CALLS, Call, Mode
from hpcdist.functions.stand_in import Below, Bound, StandIn, copy_of, parts_of
from hpcdist.launch import ucx
from hpcdist.mpi.library import is_from_conda, libraries, missing_variables


@cache
def _crashes(collective: str) -> bool:
    library = next(iter(libraries()), "")
    if cuda_aware.known(library, os.environ, collective).aware is None:
        cuda_aware.probe_once(library, collective)
    return cuda_aware.known(library, os.environ, collective).aware is False


def _checked(name: str, collective: str) -> Callable[..., Any]:
    """Return the method `name`, which refuses GPU arrays if the probe of `collective` has failed on them."""
    method = getattr(MPI.Intracomm, name)

    def checked(comm: MPI.Intracomm, *arguments: Any, **keywords: Any) -> Any:
        given = (*arguments, *keywords.values())
        arrays = (parts_of(each)[0] for each in given)
        if any(map(accelerator_of, arrays)) and _crashes(collective):
            remedy = "conda-forge's Open MPI also has Allreduce"
            if is_from_conda():
                remedy = f"export {missing}" if (missing := missing_variables()) else "use those"
            raise RuntimeError(
                f"this MPI's {name} crashes on GPU arrays. --cuda-aware covers only messages, such as Sendrecv; "
                f"{remedy}. See docs/gpu.md"
            )
        return method(comm, *arguments, **keywords)

    return checked


class GuardedComm(
    StandIn, intercepts=lambda call: call.replaces or (call.mode is Mode.BUFFERED and not call.is_pickled)
):
    """Avoids the calls that pack a message on the host, and has a `_checked` method for each probed collective."""

    def intercept(self, call: Call, bound: Bound, below: Below) -> Any:
        """See `StandIn`."""
        if not accelerator_of(parts_of(bound["sendbuf"])[0]):
            return below(call, bound)
        if call.replaces and (copy := copy_of(bound["sendbuf"])) is not None:
            return below(CALLS[call.name.removesuffix("_replace")], {**bound, "sendbuf": copy})
        arrays = "GPU arrays with a derived datatype" if call.replaces else "GPU arrays"
        raise RuntimeError(f"this MPI's {call.name} crashes on {arrays}; use Sendrecv or Isend. See docs/gpu.md")


for _collective in cuda_aware.COLLECTIVES:
    for _variant in (_collective, f"{_collective}v", f"{_collective}_block"):
        for _name in (_variant.capitalize(), f"I{_variant}"):
            if hasattr(MPI.Intracomm, _name):
                setattr(GuardedComm, _name, _checked(_name, _collective))


def guarded(comm: MPI.Intracomm) -> MPI.Intracomm:
    """Return `comm`, or under the UCX wheel one with the same handle that avoids calls that would crash."""
    return GuardedComm.over(comm) if ucx.is_selected(os.environ) else comm
