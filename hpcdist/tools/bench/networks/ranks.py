"""MPI program of `hpcdist bench networks`: time training steps as storage traffic competes with the all-reduce."""

from __future__ import annotations

import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

import h5py
import numpy as np

import hpcdist
from hpcdist.checkpoint import Store
from hpcdist.data import prefetch
from hpcdist.data.dataset import Dataset
from hpcdist.mpi.collective_errors import on_root
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import slowest
from hpcdist.tools.bench.networks.report import ALONE, APART, KINDS, TOGETHER, NetworkResult, Part
from hpcdist.util.host import interfaces
from hpcdist.util.sampling import Spread, order

PERIOD = 50  # consecutive steps per case, and the checkpoint interval
COMPUTE = 0.02  # compute seconds per step
SAMPLE = 1 << 14  # float32 elements per sample
RATE = 640 << 10  # checkpoint write limit in bytes/s with two networks; finishes within one period


@dataclass
class _Storage:
    """The sources of storage traffic in a benchmark step: a data loader, a log file and a checkpoint store.

    All are None in the baseline without storage traffic.
    """

    data: prefetch.Prefetcher | None = None
    log: TextIO | None = None
    store: Store | None = None


def work(found: ResultCollector[Part], nbytes: int, batch_bytes: int, steps: int, back: str, front: str) -> None:
    """Time training steps with storage traffic off, on the all-reduce network, and on a second network. Collective.

    Each configuration runs `steps` steps, and they take turns in blocks of 50 steps.

    `back` and `front` are mounts of the same directory over the all-reduce network and over the second network.
    """
    comm = found.comm
    each = max(1, batch_bytes // (4 * SAMPLE))  # samples of a rank in a step
    on_root(comm, lambda: _write_data(Path(back) / "set.h5", each * steps * comm.size))
    gradients = np.zeros(nbytes // 4, np.float32)
    plan = hpcdist.plan(comm, gradients, algorithm="ring")
    prefetch.SMALL = 0  # prefetch in a thread even if the data set would fit in memory

    def storage_on(over: str, rate: int = 0) -> _Storage:
        """Open the data set and the log under the mount point `over`, which selects the network that they use.

        Checkpoints always use the all-reduce network, limited to `rate` bytes/s (0 for no limit).
        """
        log = (Path(over) / "log").open("w") if comm.rank == 0 else None
        store = Store(comm, Path(back) / f"checkpoints-{rate}", rate=rate)
        data = Dataset(Path(over) / "set.h5", checked={})  # its samples are a hole on purpose
        return _Storage(prefetch.Prefetcher(data), log, store)

    storages = {ALONE: _Storage(), APART: storage_on(front, RATE), TOGETHER: storage_on(back)}
    times: dict[str, list[float]] = defaultdict(list)
    traffic: dict[str, list[dict[str, dict[str, int]]]] = defaultdict(list)
    taken = dict.fromkeys(KINDS, 0)

    def step(storage: _Storage, number: int) -> None:
        mine = np.arange(each) + (number * comm.size + comm.rank) * each
        if storage.data:
            storage.data.read(mine)
            storage.data.announce(mine + comm.size * each)
        time.sleep(COMPUTE)
        plan()
        if storage.log:
            print(f"step {number}, loss {gradients[0]}", file=storage.log, flush=True)
        if storage.store and number % PERIOD == 0:
            gradients[:] = number  # incremental checkpoints would skip unchanged data
            storage.store.save(number, {"gradients": gradients, "momentum": gradients}, {})

    for period in range(-(-steps // PERIOD)):
        for kind in order(KINDS, period):
            before = interfaces.traffic()
            for _ in range(min(PERIOD, steps - 1 - taken[kind])):
                comm.Barrier()
                began = time.perf_counter()
                step(storages[kind], taken[kind])
                times[kind].append(time.perf_counter() - began)
                taken[kind] += 1
            traffic[kind].append(interfaces.since(before))
            if store := storages[kind].store:
                store.wait()
    for kind in KINDS:
        seconds = slowest(comm, *times[kind])
        per_step = {direction: _per_step(traffic[kind], direction, len(seconds)) for direction in ("sent", "received")}
        found.part.rows.append(
            NetworkResult(kind, len(seconds), Spread.of(seconds), float(np.percentile(seconds, 95)), **per_step)
        )
    for each_storage in storages.values():
        if each_storage.store:
            each_storage.store.close()
    found.write()


def _write_data(path: Path, samples: int) -> None:
    """Write a data set of zeros; only its size matters."""
    with h5py.File(path, "w") as file:
        for split, count in (("train", samples), ("test", 1)):
            file.create_dataset(f"{split}/x", (count, SAMPLE), np.float32, chunks=None).id.get_offset()
            file[f"{split}/x"][-1] = 0
            file[f"{split}/y"] = np.arange(count, dtype=np.int64) % 2
        file.attrs["classes"] = 2


def _per_step(traffic: list[dict[str, dict[str, int]]], direction: str, steps: int) -> dict[str, int]:
    names = sorted({name for each in traffic for name in each})
    return {name: sum(each.get(name, {direction: 0})[direction] for each in traffic) // steps for name in names}


if __name__ == "__main__":
    rank_results.main(work, Part)
