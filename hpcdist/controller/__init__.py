"""One client, many islands of devices: programs of sharded functions, after Pathways.

To read it: `client` is what users see, and `start` how it comes to its hosts. `trace` makes a graph of a program,
`scheduler` says in which order islands run what all clients want, `dispatch` starts runs and waits for them, `orders`
tells hosts, and `host` and `part` are what these do. `resources` has the devices, `members` the hosts that come and go,
`runs` what is known of runs, and `messages` what is said. `memory` admits what there is room for. `sums`, `pipelines`
and `batching` are programs that clients can use.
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
__getattr__ = lazy(__name__, batching=["Batched"], client=["Client", "ShardedArray"], start=["run"])  # they start MPI
