"""Single-controller runtime modelled on Pathways (experimental): one client runs sharded functions on many ranks.

Rank 0 is the controller and runs the user's client code. Every other rank is a host, and hosts are grouped into
islands. The client allocates slices of virtual devices, places arrays on them, and dispatches programs asynchronously.

- `client` is the user API, and `start` assigns the controller and host roles.
- `trace` turns a Python function into a dataflow graph.
- `scheduler` orders the computations of all clients on each island (gang scheduling).
- `dispatch` submits runs and waits for them, and `slot_queue` sends the run commands to the hosts.
- `host` and `host_program` execute the programs on a host.
- `resources` maps devices to ranks, `members` handles host joins and failures, and `memory` does admission control.
- `runs` holds the controller's bookkeeping records, and `messages` defines the control protocol.
- `attach`, `admin_server` and `command` let separate MPI jobs join as islands.
- `collectives`, `pipelines` and `batching` are ready-made programs for clients.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcdist.controller.collectives import allreduce
from hpcdist.controller.pipelines import Pipeline, Stage
from hpcdist.controller.trace import sharded
from hpcdist.util.lazy import lazy

if TYPE_CHECKING:
    from hpcdist.controller.batching import Batched
    from hpcdist.controller.client import Client, ShardedArray
    from hpcdist.controller.start import run

__all__ = ["Batched", "Client", "Pipeline", "ShardedArray", "Stage", "allreduce", "run", "sharded"]
__getattr__ = lazy(__name__, batching=["Batched"], client=["Client", "ShardedArray"], start=["run"])  # these init MPI
