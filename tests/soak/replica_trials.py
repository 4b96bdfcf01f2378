"""Run any number of seeded fault-injection trials of Raft and replicated all-reduce.

    PYTHONPATH=tests python -m soak.replica_trials --servers 10000 --threads 1000 --processes 100 --out results/replicas

Raft servers run on a simulated faulty network (`raft_network`). Replica groups lose up to as many ranks as they can
tolerate. Each trial samples an algorithm, the groups, which ranks fail at which send, and whether logs hold data or
checksums. It runs two all-reduces, on threads or on processes that are killed with SIGKILL. Every surviving rank must
match the unreplicated executor bit for bit. The exit code is 1 if any trial failed.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import numpy as np
from support.buffers import distinct

from hpcdist import algorithms
from soak.reports import heading

NAMES = [name for name in algorithms.ALLREDUCE if name != "hierarchical"]
SUMS = 2  # all-reduces per trial
COUNT = 37  # elements
MANY = 100_003  # elements in process trials; large enough that messages are sent in pieces


class Trial(NamedTuple):
    """The parameters of a trial. `dies` maps a rank to the number of messages it sends before it fails."""

    algorithm: str
    groups: list[list[int]]
    by_data: bool
    dies: dict[int, int]

    def __str__(self) -> str:
        how = "data" if self.by_data else "checksums"
        return f"{self.algorithm}, groups {self.groups}, logs of {how}, dies {self.dies}"


def draw(seed: int, sizes=(1, 2, 3, 4, 5), replicas=(3, 3, 5), sends: float = 50) -> Trial:
    """Sample a trial. A failing rank first sends `sends` messages on average."""
    luck = random.Random(seed)
    size, each = luck.choice(sizes), luck.choice(replicas)
    groups = [list(range(group, size * each, size)) for group in range(size)]
    doomed = [rank for ranks in groups for rank in luck.sample(ranks, each // 2)]
    dies = {rank: int(luck.expovariate(1 / sends)) for rank in doomed}
    return Trial(luck.choice(NAMES), groups, luck.choice([False, True]), dies)


def contributions(groups, count=COUNT, dtype="float64"):
    """Return inputs of shape [rank, count] that are distinct for each group and element."""
    values = distinct(len(groups), count, dtype)
    found = np.empty((sum(map(len, groups)), count), values.dtype)
    for group, ranks in enumerate(groups):
        found[ranks] = values[group]
    return found


@cache
def plain(algorithm: str, size: int, count: int = COUNT) -> bytes:
    """Return the bytes of the reference result, computed on `size` unreplicated ranks."""
    from support.thread_transport import ThreadWorld

    from hpcdist.collectives.run.bind import BoundProgram
    from hpcdist.schedule.chunk_map import ChunkMap
    from hpcdist.schedule.lower import lower

    schedule, values = algorithms.allreduce(algorithm, size), distinct(size, count, "float64")

    def rank_main(transport):
        program = lower(schedule, transport.rank, ChunkMap.near_equal(schedule, count), count)
        BoundProgram(program, transport, values[transport.rank])()

    ThreadWorld(size).run(rank_main)
    return values[0].tobytes()


def check(trial: Trial, found: dict[int, list[str]], count: int) -> str:
    """Check the digests of the surviving ranks. Return an error message, or "" if all are correct."""
    if missing := {rank for ranks in trial.groups for rank in ranks} - set(found) - set(trial.dies):
        return f"no result from ranks {sorted(missing)}"
    right = sha256(plain(trial.algorithm, len(trial.groups), count)).hexdigest()
    wrong = {rank for rank, results in found.items() if results != [right] * SUMS}
    return f"incorrect result on ranks {sorted(wrong)}" if wrong else ""


def on_threads(seed: int) -> tuple[int, str]:
    """Run a trial with one thread per rank. Return (number of failed ranks, error message or "")."""
    from support.replica_network import on_threads as run

    trial = draw(seed)
    schedule = algorithms.allreduce(trial.algorithm, len(trial.groups))
    found = run(trial.groups, schedule, contributions(trial.groups), trial.by_data, trial.dies, SUMS)
    died = sum(map(len, trial.groups)) - len(found)
    digests = {rank: [sha256(each).hexdigest() for each in results] for rank, results in found.items()}
    wrong = check(trial, digests, COUNT)
    return died, wrong and f"{trial}: {wrong}"


def draw_for_processes(seed: int) -> Trial:
    """Sample a trial with few ranks, because each rank is a process."""
    return draw(seed, sizes=(2,), replicas=(3,), sends=25)


def on_processes(seed: int) -> tuple[int, str]:
    """Run a trial on MPI processes. Return (number of failed ranks, error message or "")."""
    trial = draw_for_processes(seed)
    size = sum(map(len, trial.groups))
    command = [sys.executable, "-m", "hpcdist", "run", "-n", str(size), "--survive", "--", sys.executable, __file__]
    command = ["env", f"PYTHONPATH={Path(__file__).resolve().parents[1]}", *command]
    try:
        done = subprocess.run([*command, "--here", str(seed)], capture_output=True, text=True, timeout=600, check=False)
    except subprocess.TimeoutExpired:
        return 0, f"{trial}: timed out after 600 s"
    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    found = {line["rank"]: line["results"] for line in lines}
    wrong = check(trial, found, MANY)
    return size - len(found), wrong and f"{trial}: {wrong}\n{done.stderr[-2000:]}"


def rank_main(seed: int) -> None:
    """Run one rank of a process trial."""
    from mpi4py import MPI
    from support.replica_network import Mortal

    import hpcdist

    trial, comm = draw_for_processes(seed), MPI.COMM_WORLD
    world = hpcdist.Replicated(comm, by_data=trial.by_data)
    assert world.groups == trial.groups
    mine = contributions(trial.groups, MANY)[comm.rank]
    buffer, results = mine.copy(), []
    plan = world.plan(buffer, algorithm=trial.algorithm)
    mortal = Mortal(plan.replica.messenger, trial.dies.get(comm.rank, -1))
    mortal.die = lambda: os.kill(os.getpid(), signal.SIGKILL)
    plan.replica.messenger = mortal
    for _ in range(SUMS):
        buffer[:] = mine
        plan()
        results.append(sha256(buffer).hexdigest())
    sys.stdout.write(json.dumps({"rank": comm.rank, "results": results}) + "\n")


def on_servers(seed: int) -> tuple[int, str]:
    """Run a Raft trial. Return (number of elected leaders, error message or "")."""
    from support.raft_network import fuzz
    from support.raft_properties import Broken

    try:
        return len(fuzz(seed).properties.leaders), ""
    except Broken as broken:
        return 0, f"seed {seed}: {broken}"


KINDS = {  # name -> (description, what a trial counts, trial function)
    "servers": ("Raft servers on a faulty network", "leaders", on_servers),
    "threads": ("replica groups of threads", "failed ranks", on_threads),
    "processes": ("replica groups of processes, killed with SIGKILL", "failed ranks", on_processes),
}


def main() -> int:
    """Run all trials and write the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, (what, _, _) in KINDS.items():
        parser.add_argument(f"--{name}", type=int, default=0, help=f"number of trials of {what}")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first trial")
    parser.add_argument("--workers", type=int, default=2, help="number of concurrent trials")
    parser.add_argument("--out", type=Path, help="output directory for the report")
    parser.add_argument("--here", type=int, help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.here is not None:
        rank_main(asked.here)
        return 0
    wrong = 0
    with ProcessPoolExecutor(asked.workers) as pool:
        for name, (what, counted, trial) in KINDS.items():
            count, begun, done, total, bad, row = getattr(asked, name), time.monotonic(), 0, 0, [], ""
            for number, why in pool.map(trial, range(asked.seed, asked.seed + count)):
                done, total, bad = done + 1, total + number, bad + [why] * bool(why)
                took = f"{time.monotonic() - begun:.0f} s, finished {time.strftime('%F %T %z')}"
                row = f"| {what} | {done} | {total} {counted} | {len(bad)} | {took} |"
                if asked.out and (done % 100 in (0, count % 100) or name == "processes"):  # in case of interruption
                    report(asked.out, row, bad)
            if row:
                print(row, *bad, sep="\n", flush=True)
            wrong += len(bad)
    return int(wrong > 0)


def report(folder: Path, row: str, wrong: list[str]) -> None:
    """Write a row into the report, replacing the previous row for the same kind of trial."""
    folder.mkdir(parents=True, exist_ok=True)
    file, kind = folder / "trials.md", row.split("|")[1]
    before = file.read_text().splitlines() if file.exists() else []
    others = [line for line in before if line.startswith("| ") and line.split("|")[1] not in (kind, " trials of ")]
    lines = heading("Fault-injection trials of Raft and replica groups", "make replica-trials")
    lines += ["| trials of | count | events | incorrect | duration |", "|---|---|---|---|---|", *sorted([*others, row])]
    file.write_text("\n".join([*lines, *(f"\nWRONG: {each}" for each in wrong)]) + "\n")


if __name__ == "__main__":
    sys.exit(main())
