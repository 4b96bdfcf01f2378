"""All-reduce algorithms and data-parallel training for MPI clusters.

An algorithm is described as a schedule, which hpcdist can verify, execute, tune, and evaluate with a cost model.
`import hpcdist` does not initialize MPI; the first use of a function that needs MPI does.

Terminology:
    step: A set of transfers that may run concurrently.
    chunk: One of the near-equal parts of a buffer, and the unit that a schedule moves.
    segment: A part of a message, used for pipelining.
    count, nbytes: A size in elements and in bytes, respectively.
    alpha, beta, gamma: Cost model parameters, in seconds per message, per byte sent and per byte reduced.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from hpcdist.compat import importer as _importer

# Install the hook before any other import, because it adds deprecated aliases to each module as it loads.
_importer.install()

from hpcdist import algorithms
from hpcdist._version import __version__
from hpcdist.algorithms import register
from hpcdist.errors import AgreedError, ArgumentError, GraphError, HostError, LaunchError, ScheduleError
from hpcdist.graph.graph import Form, Graph
from hpcdist.schedule.ir import Rows, Schedule, Step
from hpcdist.schedule.layout import Layout
from hpcdist.schedule.verify import verify
from hpcdist.simulate import cost

if TYPE_CHECKING:
    from hpcdist.collectives.calls import (
        Plan,
        allgather,
        allreduce,
        alltoall,
        barrier,
        bcast,
        empty,
        gather,
        own_part,
        plan,
        reduce,
        reduce_scatter,
        release,
        scatter,
    )
    from hpcdist.collectives.graphs import GraphPlan, plan_graph, reshard
    from hpcdist.faults.replication.replicated import Replicated
    from hpcdist.faults.resilient import Resilient

_NEED_MPI = {
    "Plan": "collectives.calls",
    "allgather": "collectives.calls",
    "allreduce": "collectives.calls",
    "alltoall": "collectives.calls",
    "barrier": "collectives.calls",
    "bcast": "collectives.calls",
    "empty": "collectives.calls",
    "gather": "collectives.calls",
    "own_part": "collectives.calls",
    "plan": "collectives.calls",
    "reduce": "collectives.calls",
    "reduce_scatter": "collectives.calls",
    "release": "collectives.calls",
    "scatter": "collectives.calls",
    "Replicated": "faults.replication.replicated",
    "Resilient": "faults.resilient",
    "GraphPlan": "collectives.graphs",
    "plan_graph": "collectives.graphs",
    "reshard": "collectives.graphs",
}

__all__ = [
    "AgreedError",
    "ArgumentError",
    "Form",
    "Graph",
    "GraphError",
    "GraphPlan",
    "HostError",
    "LaunchError",
    "Layout",
    "Plan",
    "Replicated",
    "Resilient",
    "Rows",
    "Schedule",
    "ScheduleError",
    "Step",
    "__version__",
    "algorithms",
    "allgather",
    "allreduce",
    "alltoall",
    "barrier",
    "bcast",
    "cost",
    "empty",
    "gather",
    "own_part",
    "plan",
    "plan_graph",
    "reduce",
    "reduce_scatter",
    "register",
    "release",
    "reshard",
    "scatter",
    "verify",
]


def __dir__() -> list[str]:
    return sorted(__all__)


def __getattr__(name: str) -> Any:
    if name in _NEED_MPI:
        found = globals()[name] = getattr(importlib.import_module(f"hpcdist.{_NEED_MPI[name]}"), name)
        return found
    raise AttributeError(f"module 'hpcdist' has no attribute {name!r}")
