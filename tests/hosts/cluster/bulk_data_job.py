"""Print the most bytes that a host receives and sends for each kind of bulk data, in sizes of that data."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
from mpi4py import MPI

import hpcdist
from hpcdist.checkpoint import Store, spreading
from hpcdist.checkpoint.partner import PartnerCopies, key_of
from hpcdist.checkpoint.sharded_saving import gathered
from hpcdist.checkpoint.shards import Shard
from hpcdist.train.resuming.recovery import SurvivorState

EXPECTED = np.arange(3 << 19, dtype=np.float32)
spreading.AT_ONCE = 5 << 19  # several batches


def counters(comm):
    comm.Barrier()
    link = psutil.net_io_counters(pernic=True)["eth0"]
    comm.Barrier()
    return np.array([link.bytes_recv, link.bytes_sent])


def measure(comm, folder):
    flat = EXPECTED.copy()
    state = {f"w{number}": part for number, part in enumerate(np.split(flat, [10, 5000, 1 << 20]))}
    last = comm.size - 1
    start, stop = (len(flat) * rank // comm.size for rank in (comm.rank, comm.rank + 1))
    shard = Shard(EXPECTED[start:stop], flat.shape, ((start, stop),))
    survivor = SimpleNamespace(state=SimpleNamespace(state_dict=lambda: state))
    store = Store(comm, folder)
    store.save(1, state, wait=True)
    copies = PartnerCopies(comm, key_of(folder))
    copies.save(1, state, {})
    copied = copies.newest()

    def objects():
        flat[:] = spreading.allgather_objects(comm, flat if comm.rank == last else None)[last]

    paths = {
        "restore": (None, lambda: store.restore_newest(state)),
        "partner copies": (None, lambda: copies.restore(copied, state)),
        "recovery": (last, lambda: SurvivorState(last, last, 1, {}, None).give(comm, survivor, state)),
        "objects": (last, objects),
        "shards": (None, lambda: np.copyto(flat, gathered(comm, {"w": shard})["w"])),
        "initial weights": (0, lambda: hpcdist.DistributedOptimizer(comm, state, "sgd", 0.1).close()),
        "buffers": (last, lambda: hpcdist.bcast(comm, flat, last)),
    }
    traffic = {}
    for name, (holder, move) in paths.items():
        flat[:] = EXPECTED if comm.rank == holder else -1
        before = counters(comm)
        move()
        traffic[name] = (np.max(comm.allgather(counters(comm) - before), axis=0) / flat.nbytes).tolist()
        assert np.array_equal(np.concatenate([*state.values()]), EXPECTED), name
    copies.close()
    store.close()
    return traffic


world = MPI.COMM_WORLD
members = json.loads(sys.argv[2])
comm = world.Create(world.group.Incl(members))
if comm:
    result = measure(comm, Path(sys.argv[1]))
    if comm.rank == 0:
        print(json.dumps(result))
