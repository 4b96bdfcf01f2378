"""The names in the simulated `mpi4py.MPI`, and in the modules of `mpi4py.util`."""

from __future__ import annotations

import time
from typing import Any

from hpcdist.functions.simulated import collectives, communicators, messages, requests
from hpcdist.functions.simulated.buffers import Datatype
from hpcdist.functions.simulated.collectives import Intracomm
from hpcdist.functions.simulated.stubs import stub_in_mpi
from hpcdist.functions.simulated.world import node_name

DATATYPES = {
    **dict.fromkeys(("BYTE", "UNSIGNED_CHAR"), "B"),
    **dict.fromkeys(("CHAR", "SIGNED_CHAR"), "b"),
    **dict.fromkeys(("BOOL", "C_BOOL"), "?"),
    **dict.fromkeys(("FLOAT", "REAL", "REAL4"), "f"),
    **dict.fromkeys(("DOUBLE", "DOUBLE_PRECISION", "REAL8"), "d"),
    **dict.fromkeys(("INT", "INTEGER"), "i"),
    **dict.fromkeys(("COMPLEX", "C_FLOAT_COMPLEX"), "F"),
    **dict.fromkeys(("DOUBLE_COMPLEX", "C_DOUBLE_COMPLEX"), "D"),
    **{"SHORT": "h", "LONG": "l", "LONG_LONG": "q", "UNSIGNED_SHORT": "H", "UNSIGNED": "I", "UNSIGNED_LONG": "L"},
    **{f"{kind.upper()}{bits}_T": f"{kind}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64)},
}


def nothing(*arguments: object, **keywords: object) -> None:
    """Stand for a call without an effect."""


def _mpi() -> dict[str, Any]:
    return {
        **{name: Datatype(code) for name, code in DATATYPES.items()},
        **collectives.OPS,
        **{name: getattr(requests, name) for name in ("ANY_SOURCE", "ANY_TAG", "PROC_NULL", "UNDEFINED")},
        **{kind.__name__: kind for kind in (messages.Comm, Intracomm, Datatype, collectives.Op)},
        **{kind.__name__: kind for kind in (requests.Request, requests.Prequest, requests.Status)},
        **dict.fromkeys(("Init", "Init_thread", "Finalize"), nothing),
        "Exception": requests.MpiError,
        "COMM_WORLD": Intracomm(communicators.WORLD),
        "COMM_SELF": Intracomm(communicators.SELF),
        "COMM_NULL": Intracomm(),
        "REQUEST_NULL": requests.Request(),
        "IN_PLACE": collectives.IN_PLACE,
        "COMM_TYPE_SHARED": collectives.COMM_TYPE_SHARED,
        "Is_initialized": lambda: True,
        "Is_finalized": lambda: False,
        "Wtime": time.perf_counter,
        "Get_processor_name": node_name,
        "_typedict": {code: Datatype(code) for code in "?bBhHiIlLqQfdFD"},
        "__getattr__": stub_in_mpi,
    }


def mpi_modules() -> dict[str, dict[str, Any]]:
    """Return the names in each of mpi4py's modules."""
    return {
        "mpi4py.MPI": _mpi(),
        "mpi4py.util.dtlib": {"from_numpy_dtype": Datatype, "to_numpy_dtype": lambda datatype: datatype.dtype},
    }
