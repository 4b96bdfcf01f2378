"""The names in the simulated `mpi4py.MPI`, and in the modules of `mpi4py.util`."""

from __future__ import annotations

import time
from typing import Any, NoReturn

from hpcdist.functions.simulated import collectives, communicators, groups, messages, operators, topologies
from hpcdist.functions.simulated.collectives import Intracomm
from hpcdist.functions.simulated.handles import CONSTANTS
from hpcdist.functions.simulated.stubs import declared_names, stub_in_mpi
from hpcdist.functions.simulated.world import node_name

VERSION = 4, 1
THREAD_LEVELS = {"THREAD_SINGLE": 0, "THREAD_FUNNELED": 1, "THREAD_SERIALIZED": 2, "THREAD_MULTIPLE": 3}


def nothing(*arguments: object, **keywords: object) -> None:
    """Stand for a call without an effect."""


def _not_imported(name: str) -> NoReturn:
    raise AttributeError(name)  # `from mpi4py.util import dtlib` then imports that module


def _taken_from(module: object, *names: str) -> dict[str, Any]:
    return {name: getattr(module, name) for name in names}


def _mpi() -> dict[str, Any]:
    CONSTANTS.update(operators.OPS, COMM_WORLD=Intracomm(communicators.WORLD), COMM_SELF=Intracomm(communicators.SELF))
    CONSTANTS.update(COMM_NULL=Intracomm(), OP_NULL=operators.Op())
    CONSTANTS.update(GROUP_NULL=groups.Group(), GROUP_EMPTY=groups.Group._of(()))
    return {
        **messages.NAMES,
        **CONSTANTS,
        **THREAD_LEVELS,
        **_taken_from(collectives, "Intracomm", "Intercomm", "Topocomm", "Cartcomm", "Graphcomm", "Distgraphcomm"),
        **_taken_from(collectives, "IN_PLACE", "COMM_TYPE_SHARED"),
        **_taken_from(communicators, "KEYVAL_INVALID", "TAG_UB"),
        **_taken_from(groups, "Group", "IDENT", "CONGRUENT", "SIMILAR", "UNEQUAL"),
        **_taken_from(topologies, "CART", "GRAPH", "DIST_GRAPH"),
        **dict.fromkeys(("Init", "Finalize"), nothing),
        "Comm": messages.Comm,
        "Op": operators.Op,
        "VERSION": VERSION[0],
        "SUBVERSION": VERSION[1],
        "Get_version": lambda: VERSION,
        "Init_thread": lambda required=THREAD_LEVELS["THREAD_MULTIPLE"]: required,
        "Query_thread": lambda: THREAD_LEVELS["THREAD_MULTIPLE"],
        "Is_initialized": lambda: True,
        "Is_finalized": lambda: False,
        "Wtime": time.perf_counter,
        "Get_processor_name": node_name,
        "Compute_dims": topologies.compute_dims,
        "__all__": [name for name in declared_names() if not name.startswith("_")],
        "__getattr__": stub_in_mpi,
    }


def mpi_modules() -> dict[str, dict[str, Any]]:
    """Return the names in each of mpi4py's modules."""
    return {"mpi4py.MPI": _mpi(), "mpi4py.util": {"__getattr__": _not_imported}, "mpi4py.util.dtlib": messages.DTLIB}
