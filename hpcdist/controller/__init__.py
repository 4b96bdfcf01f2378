"""Single-controller runtime modelled on Pathways (experimental): clients run sharded functions on many ranks.

The controller is rank 0 of its job. It runs the user's client code, or is a service for clients in other processes.
Hosts are grouped into islands. A client allocates slices of virtual devices, places arrays on them, and dispatches
programs asynchronously.

`allreduce` sums across islands, `Pipeline` turns a pipeline schedule into a program, and `Batched` lets threads share a
frozen model. For GPUs, pass `device="cuda"` to `run`, or `--device cuda` to `hpcdist controller attach`. Arrays are
sharded only along their first axis, and a slice cannot span islands.

If a host fails, its slices move to surviving hosts and unfinished programs restart, so a function may be called more
than once. A replicated array survives while one host has a copy, but a scattered array does not. The other ranks of the
failed job continue only under `hpcdist run --survive` with ULFM. With that option or a memory limit, the cost of a call
grows with the number of hosts.

Clients share the hosts' processes, so a function that hangs or crashes affects its whole island. `hpcdist controller
status` shows where a function hangs, and `hpcdist controller drain 1` empties island 1 and ends its job.

The modules are:

- `api` and `client` are the user API, and `start` and `service` assign the controller and host roles.
- `remote` is the client in another process, `sessions` serves it, and `channel` connects the two.
- `trace` turns a Python function into a dataflow graph, `trace_cache` keys it, and `shipping` packs its functions.
- `definitions` notices when the user has changed a function or variable that a cached trace depends on.
- `call_sites` records where the client called a function.
- `scheduler` orders the computations of all clients on each island (gang scheduling).
- `dispatch` submits runs and waits for them, `slot_queue` releases them, and `fan_out` relays commands within islands.
- `host` and `host_program` execute the programs on a host.
- `resources` maps devices to ranks, `members` handles host joins and failures, and `memory` does admission control.
- `runs` holds the controller's bookkeeping records, and `messages` defines the control protocol.
- `attach`, `admin_server` and `command` let separate MPI jobs join as islands.
- `collectives`, `pipelines` and `batching` are ready-made programs for clients.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcdist.controller.api import ArrayFuture
from hpcdist.controller.batching import Batched
from hpcdist.controller.collectives import allreduce
from hpcdist.controller.pipelines import Pipeline, Stage
from hpcdist.controller.remote import RemoteArray, RemoteClient, connect
from hpcdist.controller.resources import Island, Slice
from hpcdist.controller.trace import Placed, Sharded, sharded
from hpcdist.util.lazy import lazy

if TYPE_CHECKING:
    from hpcdist.controller.client import Client, ShardedArray
    from hpcdist.controller.start import run

__all__ = [
    "ArrayFuture",
    "Batched",
    "Client",
    "Island",
    "Pipeline",
    "Placed",
    "RemoteArray",
    "RemoteClient",
    "Sharded",
    "ShardedArray",
    "Slice",
    "Stage",
    "allreduce",
    "connect",
    "run",
    "sharded",
]
__getattr__ = lazy(__name__, client=["Client", "ShardedArray"], start=["run"])  # these init MPI
