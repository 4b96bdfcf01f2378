"""A script that restores named tuples into an empty list, and passes them on."""

import copy
from collections import namedtuple
from pathlib import Path

from mpi4py import MPI

from hpcdist.checkpoint import Store

Epoch = namedtuple("Epoch", "number losses")
state = {"history": []}
with Store(MPI.COMM_WORLD, Path("history")) as store:
    store.save(1, {"history": [Epoch(3, [0.25])]}, {}, wait=True)
    store.restore_newest(state)
(epoch,) = state["history"]
assert MPI.COMM_WORLD.bcast(epoch) == (3, [0.25])
assert type(copy.deepcopy(epoch)) is type(copy.copy(epoch)) is type(epoch)
