"""What the ranks do: steps in turn, with nothing else on the links, with all of it, and with it on another network."""

from __future__ import annotations

import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

import h5py
import numpy as np

import hpcdist
from hpcdist.bench.harness import rank_results
from hpcdist.bench.harness.rank_results import Findings
from hpcdist.bench.harness.sampling import slowest
from hpcdist.bench.networks.report import ALONE, APART, KINDS, TOGETHER, Found, Part
from hpcdist.checkpoint import Store
from hpcdist.data import prefetch
from hpcdist.data.dataset import Dataset
from hpcdist.mpi.collective_errors import on_root
from hpcdist.util import interfaces
from hpcdist.util.sampling import Spread, order

PERIOD = 50  # steps of a kind before the next has its turn
COMPUTE = 0.02  # s
SAMPLE = 1 << 14  # numbers
RATE = 640 << 10  # bytes that the writer of checkpoints may write in a second, on two networks: done within a period


@dataclass
class _Way:
    """By which a kind has its data, its log and its checkpoints; none of them if the data is None."""

    data: prefetch.Prefetcher | None = None
    log: TextIO | None = None
    store: Store | None = None


def work(found: Findings[Part], nbytes: int, batch_bytes: int, steps: int, back: str, front: str) -> None:
    """All kinds, a period after the other."""
    comm = found.comm
    each = max(1, batch_bytes // (4 * SAMPLE))  # samples of a rank in a step
    on_root(comm, lambda: _write_data(Path(back) / "set.h5", each * steps * comm.size))
    gradients = np.zeros(nbytes // 4, np.float32)
    plan = hpcdist.plan(comm, gradients, algorithm="ring")
    prefetch.SMALL = 0  # also what fits into memory is read in a thread

    def way(over: str, rate: int = 0) -> _Way:
        """Data and log over one network, checkpoints over that of the ranks."""
        log = (Path(over) / "log").open("w") if comm.rank == 0 else None
        store = Store(comm, Path(back) / f"checkpoints-{rate}", rate=rate)
        return _Way(prefetch.Prefetcher(Dataset(Path(over) / "set.h5")), log, store)

    ways = {ALONE: _Way(), APART: way(front, RATE), TOGETHER: way(back)}
    times: dict[str, list[float]] = defaultdict(list)
    traffic: dict[str, list[dict[str, dict[str, int]]]] = defaultdict(list)
    taken = dict.fromkeys(KINDS, 0)

    def step(way: _Way, number: int) -> None:
        mine = np.arange(each) + (number * comm.size + comm.rank) * each
        if way.data:
            way.data.read(mine)
            way.data.announce(mine + comm.size * each)
        time.sleep(COMPUTE)
        plan()
        if way.log:
            print(f"step {number}, loss {gradients[0]}", file=way.log, flush=True)
        if way.store and number % PERIOD == 0:
            gradients[:] = number  # or nothing would be written
            way.store.save(number, {"gradients": gradients, "momentum": gradients}, {})

    for period in range(-(-steps // PERIOD)):
        for kind in order(KINDS, period):
            before = interfaces.traffic()
            for _ in range(min(PERIOD, steps - 1 - taken[kind])):
                comm.Barrier()
                began = time.perf_counter()
                step(ways[kind], taken[kind])
                times[kind].append(time.perf_counter() - began)
                taken[kind] += 1
            traffic[kind].append(interfaces.since(before))
            if store := ways[kind].store:
                store.wait()
    for kind in KINDS:
        seconds = slowest(comm, *times[kind])
        per_step = {way: _per_step(traffic[kind], way, len(seconds)) for way in ("sent", "received")}
        found.part.rows.append(
            Found(kind, len(seconds), Spread.of(seconds), float(np.percentile(seconds, 95)), **per_step)
        )
    for each_way in ways.values():
        if each_way.store:
            each_way.store.close()
    found.write()


def _write_data(path: Path, samples: int) -> None:
    """Zeros, as only their bytes count."""
    with h5py.File(path, "w") as file:
        for split, count in (("train", samples), ("test", 1)):
            file.create_dataset(f"{split}/x", (count, SAMPLE), np.float32, chunks=None).id.get_offset()
            file[f"{split}/x"][-1] = 0
            file[f"{split}/y"] = np.arange(count, dtype=np.int64) % 2
        file.attrs["classes"] = 2


def _per_step(traffic: list[dict[str, dict[str, int]]], way: str, steps: int) -> dict[str, int]:
    names = sorted({name for each in traffic for name in each})
    return {name: sum(each.get(name, {way: 0})[way] for each in traffic) // steps for name in names}


if __name__ == "__main__":
    rank_results.main(work, Part)
