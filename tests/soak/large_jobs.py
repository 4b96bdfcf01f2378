"""Run one rank's real code as if it were part of a large job, and report its CPU time and peak memory.

Only the communicator and the reading of checkpoint data are replaced.

Usage: PYTHONPATH=tests python -m soak.large_jobs --out FOLDER
"""

import json
import pickle
import shutil
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from unittest import mock

import click
import msgspec
import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist.checkpoint import Store, restoring, spreading
from hpcdist.checkpoint.layout import Manifest, StoredPiece, rows_file, shapes_of
from hpcdist.checkpoint.part import WriterResult, assemble
from hpcdist.checkpoint.partition import PER_NODE, spread, writers_of
from hpcdist.checkpoint.reader import Checkpoint
from hpcdist.checkpoint.saving import BackgroundSave, marker_path
from hpcdist.checkpoint.shards import Shard
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.call.size_classes import CallKind
from hpcdist.faults.quorum import Quorum, Rules
from hpcdist.faults.quorum_server import Heartbeat, QuorumServer
from hpcdist.mpi.out_of_band import Peer
from hpcdist.transport import node_memory

SIZES = (64, 512, 2048, 8192, 16384)
RANKS_PER_NODE = (8, 128)


class LargeComm(MPI.Intracomm):
    """Rank 0 of `size` ranks that all do the same. Pickled collectives cost what they would; messages go nowhere."""

    rank = 0
    size = property(lambda self: self.ranks)

    def __new__(cls, ranks, per_node):
        comm = super().__new__(cls, MPI.COMM_SELF.Dup())
        comm.ranks, comm.per_node = ranks, per_node
        return comm

    def Dup(self):
        return LargeComm(self.ranks, self.per_node)

    def Split(self, *_):
        return MPI.Intracomm()  # a restore's data is not moved between the nodes

    def Split_type(self, *_):
        return LargeComm(self.per_node, self.per_node)

    def allgather(self, item):
        packed = pickle.dumps(item)
        items = (pickle.loads(packed) for _ in range(self.ranks))
        if isinstance(item, tuple) and any(isinstance(part, Peer) for part in item):  # the exchange of the topology
            return [self._placed(rank, *each) for rank, each in enumerate(items)]
        return list(items)

    def _placed(self, rank, _, limit, peer, place, *rest):
        host = f"node{rank // self.per_node}"
        there = peer._replace(rank=rank, space=host, contact=peer.contact._replace(host=host))
        index = rank % self.per_node
        return rank - index, limit, there, ((index // 64, -1, index // 8), *place[1:]), *rest

    def Send_init(self, content, peer, tag):
        return super().Send_init(content, MPI.PROC_NULL, tag)

    def Recv_init(self, content, peer, tag):
        return super().Recv_init(content, MPI.PROC_NULL, tag)

    def Ibcast(self, content, root):
        return MPI.Request()

    def Iallgatherv(self, *_):
        return MPI.Request()

    def Allgatherv(self, *_):
        pass

    def gather(self, item):
        return self.allgather(item)


alone = mock.patch.object(node_memory, "_send", mock.Mock())  # no other process takes the shared memory


def first_plan(ranks, per_node, nbytes=64 << 20):
    """Return a function that uses a communicator for the first time, to plan an all-reduce with `auto`."""
    return alone(partial(hpcdist.plan, LargeComm(ranks, per_node), np.empty(nbytes // 4, np.float32), op="avg"))


def first_call(ranks, per_node, nbytes=64 << 20, collective="allreduce"):
    """Return a function that does everything that a communicator's first blocking call does before it sends."""
    comm, kind = LargeComm(ranks, per_node), CallKind(collective, np.dtype(np.float32), "sum", "auto", 0)
    return alone(lambda: calls_of(comm).programs.get(kind, nbytes // 4))


def _state(nbytes):
    """Return the arrays of a model with 100 layers. Their memory is never touched."""
    shapes = {"weight": (nbytes // 100 // 4096, 1024), "bias": (1024,)}
    return {f"{layer}.{name}": np.empty(shape, np.float32) for layer in range(100) for name, shape in shapes.items()}


def _manifest(arrays, ranks, per_node):
    writers = writers_of(arrays, spread([rank // per_node for rank in range(ranks)], PER_NODE), 0)
    parts = [
        WriterResult(
            {each.file: 0}, {name: (StoredPiece(each.file, 0, *rows, ""),) for name, rows in each.share.items()}
        )
        for each in writers
    ]
    return assemble(1, "token", {}, shapes_of(arrays), parts)


def save(ranks, per_node, nbytes=4 << 30):
    """Return a function that divides a checkpoint among its writers and builds its manifest, as rank 0 does."""
    return partial(_manifest, _state(nbytes), ranks, per_node)


def restore(ranks, per_node, nbytes=4 << 30):
    """Return a function that restores the checkpoint that such a job saves, without moving its data."""
    arrays = _state(nbytes)
    checkpoint = Checkpoint(Path("checkpoint"), _manifest(arrays, ranks, per_node))

    def run():
        with (
            mock.patch.object(restoring._Reader, "read"),
            mock.patch.object(spreading, "numbered", return_value=[rank // per_node for rank in range(ranks)]),
        ):
            restoring.restore(LargeComm(ranks, per_node), checkpoint, arrays)

    return run


def _sharded_state(ranks, arrays=870):
    """Return rank 0's rows of arrays that are divided among all ranks, as by FSDP2."""
    heights = [ranks * (1 + number % 7) - number % 3 for number in range(arrays)]
    rows = [-(-height // ranks) for height in heights]
    return {
        f"layer{number}/weight": Shard(np.zeros((own, 16), np.float32), (height, 16), ((0, 16 * own),))
        for number, (height, own) in enumerate(zip(heights, rows, strict=True))
    }


def plan_sharded(ranks, per_node):
    """Return a function that does all that `Store.save` does with 870 sharded arrays before it writes."""
    store = Store(LargeComm(ranks, per_node), tempfile.mkdtemp())
    store._start_writing = lambda *arguments: vars(store).update(started=arguments)
    state = _sharded_state(ranks)
    return lambda: (store.save(1, state, {}), store)[1]


def commit_sharded(ranks, per_node):
    """Return a function in which rank 0 writes its file of that save, reads all ranks' markers, and commits."""
    order, _, rows, _ = plan_sharded(ranks, per_node)().started
    for rank in range(1, ranks):
        part = WriterResult({rows_file(rank): 1 << 20}, {}, tables={rows_file(rank): "xxh3:0123456789abcdef"})
        marker_path(order.draft, rank).write_bytes(msgspec.json.encode(part))

    def run():
        saving = BackgroundSave(order, 0)
        saving.start({name: each.array() for name, each in rows.items()})
        manifest = Manifest.load(saving.outcome()[0])
        shutil.rmtree(order.fence.directory)
        return manifest

    return run


def quorum(ranks, per_node):
    """Return a function in which the quorum leader handles one request from every rank, and announces the result."""
    server = QuorumServer(0, (0,), Rules(closed=True), range(ranks), 0.0, Quorum(1, 1, tuple(range(ranks))))
    for tick in range(20):
        server.hear(tick * 0.05)

    def run():
        for rank in range(ranks):
            server.hear(1.0 + 0.5 * rank / ranks, Heartbeat(rank, 1))
        assert server.last.number == 2

    return run


CASES = {
    "first blocking all-reduce, 1 KiB": partial(first_call, nbytes=1 << 10),
    "first blocking all-reduce, 64 MiB": first_call,
    "first blocking broadcast, 1 MiB": partial(first_call, nbytes=1 << 20, collective="bcast"),
    "first blocking all-gather, 64 MiB": partial(first_call, collective="allgather"),
    "first all-reduce plan, 64 MiB": first_plan,
    "first all-reduce plan, 1 GiB": partial(first_plan, nbytes=1 << 30),
    "planning the save of 4 GiB": save,
    "planning the restore of 4 GiB": restore,
    "planning the save of 870 sharded arrays": plan_sharded,
    "writing and committing it on rank 0": commit_sharded,
    "one round of the quorum leader": quorum,
}


def peak_mib():
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("VmHWM"))
    return int(line.split()[1]) / 1024


def measure(case, ranks, per_node):
    """Return the CPU seconds of a case, and the peak resident MiB of a new process that runs only it."""
    command = [sys.executable, __file__, "--only", case, str(ranks), str(per_node)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


@click.command()
@click.option("--out", type=Path, default=Path("results/large-jobs"))
@click.option("--only", type=(str, int, int), help="Measure one CASE RANKS PER_NODE in this process.")
def main(out, only):
    if only:
        run = CASES[only[0]](*only[1:])
        began = time.process_time()
        run()
        print(json.dumps([time.process_time() - began, peak_mib()]))
        return
    from soak.reports import heading, table  # imported late, to keep it out of the measured processes

    rows = []
    for case in CASES:
        for per_node in RANKS_PER_NODE[: 1 if CASES[case] is quorum else None]:
            cells = [
                "{:.2f} s, {:.0f} MiB".format(*measure(case, size, per_node)) if size > per_node else "one node"
                for size in SIZES
            ]
            rows.append([case, per_node, *cells])
            print(*rows[-1], sep=" | ", flush=True)
    lines = [
        *heading("One rank's cost in a large job", "make large-jobs"),
        "CPU seconds of rank 0, and the peak resident memory of its process in MiB, including Python, NumPy and MPI.",
        "Each cell is one run in a new process. The communicator is replaced: it unpickles one item per rank and",
        "sends nothing. The MPI library's own time and memory in a large job are not included.",
        "",
        *table(("Case", "Ranks per node", *(f"{size:,} ranks" for size in SIZES)), rows),
    ]
    out.mkdir(parents=True, exist_ok=True)
    (out / "one-rank.md").write_text("\n".join(lines))


if __name__ == "__main__":
    main()
