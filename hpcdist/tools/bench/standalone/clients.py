"""Measure the dispatch rate of Ray, Dask or Monarch: `python clients.py ray|dask|monarch HOSTS SECONDS ROUNDS`.

Only the named library must be installed. The program starts HOSTS actors, each holding a counter, and calls them
remotely to increment it. It waits for results only after a batch of calls.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from typing import Any

LONG, ROW = 128, 16
Calls = Callable[[int, int], list[float]]  # (calls per batch, increments per call) -> each host's counter


def add(x: float, count: int) -> float:
    """Increment `x` by one, `count` times, and return the result."""
    for _ in range(count):
        x = x + 1
    return x


class Host:
    """An actor that holds a counter."""

    x = 0.0

    def add(self, count: int) -> float:
        """Increment the counter `count` times and return its value."""
        self.x = add(self.x, count)
        return self.x


def by_ray(hosts: int) -> Calls:
    """Start `hosts` Ray actors, and return a function that sends them a batch of calls and returns their counters.

    The function waits only for the last call to each actor, because Ray runs a client's calls in order.
    """
    import ray

    ray.init(include_dashboard=False, log_to_driver=False, num_cpus=hosts)
    actors = [ray.remote(num_cpus=0)(Host).remote() for _ in range(hosts)]
    return lambda calls, count: ray.get([[actor.add.remote(count) for actor in actors] for _ in range(calls)][-1])


def by_dask(hosts: int) -> Calls:
    """Start one Dask actor per host and return a function that calls them, bypassing the Dask scheduler."""
    from distributed import Client

    client = Client(n_workers=hosts, threads_per_worker=1, dashboard_address=None)
    actors = [client.submit(Host, actor=True, workers=[worker]).result() for worker in client.nthreads()]

    def run(calls: int, count: int) -> list[float]:
        rows = [[actor.add(count) for _ in range(calls)] for actor in actors]
        return [max(each.result() for each in row) for row in rows]

    return run


def by_monarch(hosts: int) -> Calls:
    """Start a Monarch actor mesh and return a function that calls it.

    In a short batch, every call creates a future. In a long batch (128 calls), all but the last are sent as
    broadcasts, which create no future.
    """
    from monarch.actor import Actor, endpoint, this_host

    class Member(Actor):
        x = 0.0

        @endpoint
        def add(self, count: int) -> float:
            self.x = add(self.x, count)
            return self.x

    mesh: Any = this_host().spawn_procs(per_host={"procs": hosts}).spawn("hosts", Member)

    def run(calls: int, count: int) -> list[float]:
        for _ in range(calls - 1):
            (mesh.add.broadcast if calls == LONG else mesh.add.call)(count)
        return [*mesh.add.call(count).get().values()]

    return run


def rate(run: Calls, calls: int, count: int, seconds: float) -> float:
    """Return how many counter increments per second each actor performs, measured for about `seconds`.

    `run` sends one batch of `calls` remote calls to every actor. Each call makes `count` increments.
    """
    before, done, began = run(1, 0), 0, time.perf_counter()
    while not done or time.perf_counter() - began < seconds:
        after, done = run(calls, count), done + calls * count
    if after != [each + done for each in before]:
        sys.exit(f"incorrect result: {done} increments changed the counters from {before} to {after}")
    return done / (time.perf_counter() - began)


def main(name: str, hosts: int, seconds: float, rounds: int) -> None:
    """Benchmark the library `name`, and print three rates per round as JSON, in counter increments per second.

    The rates are for batches of 16 calls of one increment, 128 calls of one increment, and 16 calls of 128 increments.
    """
    run = {"ray": by_ray, "dask": by_dask, "monarch": by_monarch}[name](hosts)
    rate(run, ROW, 1, 0.5)
    print(
        json.dumps(
            [[rate(run, *shape, seconds) for shape in ((ROW, 1), (LONG, 1), (ROW, LONG))] for _ in range(rounds)]
        )
    )


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), int(sys.argv[4]))
