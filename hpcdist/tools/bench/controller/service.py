"""Benchmarks of the controller as a service, with clients in processes of their own and real computation."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import numpy as np
from numpy.typing import NDArray

import hpcdist
from hpcdist import controller
from hpcdist.controller.remote import RemoteClient
from hpcdist.models.language_model import LanguageModel, State, adam
from hpcdist.tools.bench.controller import tables
from hpcdist.tools.bench.controller.functions import add, rate
from hpcdist.tools.bench.controller.local_service import running
from hpcdist.tools.bench.controller.tables import ControllerResult
from hpcdist.tools.bench.harness.processes import Process, temporary_folder
from hpcdist.util.sampling import Spread, order

MODEL, BATCHES = LanguageModel(), (16, 24, 32, 64)
SPMD, CONTROLLED = "spmd", "controller"
WEIGHTS, PRODUCTS = (1, 2, 4), (12, 4, 8)  # of each client; its function multiplies matrices this many times
QUEUED = 64  # runs that a client keeps in flight
SHARING = 6.0  # seconds over which shares are measured, after as many for the start
RUNS = 100


@contextmanager
def _service(*islands: int) -> Iterator[Path]:
    with temporary_folder() as folder, running(folder, islands) as file:
        yield file


def call_rate(hosts: int, seconds: float, rounds: int) -> ControllerResult:
    """Measure the single calls per second of a client process."""
    with _service(hosts) as file, controller.connect(file) as client:
        devices = client.allocate(hosts)
        start, increment = client.replicate(np.zeros(1), devices), add.on(devices)

        def run(count: int, x: Any = start) -> None:
            for _ in range(count):
                x = increment(x)
            if x.get() != count:
                raise RuntimeError(f"{count} increments gave {x.get()}")

        rates = [rate(run, 1, seconds) for _ in range(rounds)]
    return ControllerResult(tables.RATES, tables.CALLS, tables.REMOTE, Spread.of(rates))


# --- a Transformer, in SPMD and through the controller ---


def _gradient(weights: NDArray, text: NDArray, rows: NDArray, step: NDArray, batch: int) -> NDArray:
    return MODEL.gradient(weights, *MODEL.batch(text, rows, step), batch * MODEL.context)


@controller.sharded
def _update(state: State, total: NDArray, losses: NDArray, step: NDArray) -> tuple[State, NDArray, NDArray]:
    return adam(state, total[:-1], step), np.append(losses[1:], total[-1]), step + 1


@controller.sharded(like=lambda *_: np.zeros((1, 2)))
def _spmd(state: State, text: NDArray, rows: NDArray, batch: int, steps: int) -> NDArray:
    """Train in plain SPMD on the ranks of the island, without the controller. Return (seconds, last loss)."""
    from mpi4py import MPI

    MPI.COMM_WORLD.Barrier()
    began = time.perf_counter()
    for step in np.arange(steps)[:, np.newaxis]:
        total = _gradient(state["weights"], text, rows, step, batch)
        hpcdist.allreduce(MPI.COMM_WORLD, total)
        state = adam(state, total[:-1], step)
    return np.array([[time.perf_counter() - began, total[-1]]])


def _parity(client: RemoteClient, batch: int, steps: int, rounds: int) -> Iterator[ControllerResult]:
    devices = client.allocate(2)
    text = client.replicate(np.frombuffer("".join(topics.values()).encode(), np.uint8), devices)
    rows, zero = client.scatter(np.arange(batch), devices), client.replicate([0], devices)
    initial = {name: client.replicate(array, devices) for name, array in MODEL.initial().items()}
    gradient = controller.sharded(_gradient, summed=True).on(devices)

    @client.program
    def one_step(state: Any, text: Any, rows: Any, losses: Any, step: Any) -> Any:
        return _update.on(devices)(state, gradient(state["weights"], text, rows, step, batch), losses, step)

    def controlled() -> tuple[float, float]:
        began, state, step, losses = time.perf_counter(), initial, zero, client.replicate(np.zeros(steps), devices)
        for _ in range(steps):
            state, losses, step = one_step(state, text, rows, losses, step)
        last = losses.get()[-1]
        return time.perf_counter() - began, last

    variants = {SPMD: lambda: _spmd.on(devices)(initial, text, rows, batch, steps).get().max(0), CONTROLLED: controlled}
    found = [{name: variants[name]() for name in order([*variants], number)} for number in range(1 + rounds)][1:]
    if any(abs(each[SPMD][1] - each[CONTROLLED][1]) > 1e-5 for each in found):
        raise RuntimeError(f"the losses of SPMD and of the controller differ: {found}")
    for what, values in (
        ("SPMD step [ms]", [1e3 * each[SPMD][0] / steps for each in found]),
        ("controller step [ms]", [1e3 * each[CONTROLLED][0] / steps for each in found]),
        ("throughput relative to SPMD [%]", [100 * each[SPMD][0] / each[CONTROLLED][0] for each in found]),
    ):
        yield ControllerResult(tables.TRANSFORMER, what, f"batch {batch}", Spread.of(values))


def transformer(seconds: float, rounds: int) -> Iterator[ControllerResult]:
    """Time data-parallel training steps on 2 hosts, through the controller and in SPMD, in alternating rounds."""
    with _service(2) as file, controller.connect(file) as client:
        for batch in BATCHES:
            yield from _parity(client, batch, max(2, round(800 * seconds / batch)), rounds)


# --- sharing ---


def _multiply(x: NDArray, count: int) -> NDArray:
    """Compute for a while, and return `x` with the processor time that this took added."""
    began, matrix = time.thread_time(), np.ones((256, 256), np.float32)
    for _ in range(count):
        matrix @ matrix
    return x + (time.thread_time() - began)


def _compete(file: str, number: int, spans: bool, start: float) -> None:
    """Keep both islands busy as client `number`. Print its processor seconds on each, within the measured period."""
    with controller.connect(file, WEIGHTS[number]) as client:
        slices = [client.allocate(1, each.number) for each in client.islands()]
        functions = [controller.sharded(_multiply).on(each) for each in slices]

        def both(arrays: list[Any]) -> list[Any]:
            return [function(x, PRODUCTS[number]) for function, x in zip(functions, arrays, strict=True)]

        step, queue = client.program(both) if spans else both, deque([[client.scatter([0.0], each) for each in slices]])
        readings = []
        for until in (start + SHARING, start + 2 * SHARING):
            while time.time() < until:
                queue.append(step(queue[-1]))
                if len(queue) > QUEUED:
                    for each in queue.popleft():
                        each.wait()
            readings.append(np.concatenate(queue[0]))
        print(json.dumps((readings[1] - readings[0]).tolist()))


def shares() -> Iterator[ControllerResult]:
    """Measure the share of each of two islands that three client processes with the weights 1:2:4 get."""
    with _service(1, 1) as file:
        for spans, programs in enumerate(("one program per island", "programs that span both")):
            commands = ([sys.executable, "-m", __name__, *map(str, (file, n, spans, time.time()))] for n in range(3))
            with ExitStack() as stack:
                clients = [stack.enter_context(Process(each).running(subprocess.PIPE, None)) for each in commands]
                seconds = np.array([json.loads(each.communicate()[0]) for each in clients])
            for (number, island), share in np.ndenumerate(100 * seconds / seconds.sum(0)):
                what, wanted = f"{programs}, island {island}", 100 * WEIGHTS[number] / sum(WEIGHTS)
                yield ControllerResult(
                    tables.ISLAND_SHARES, what, f"weight {WEIGHTS[number]}", Spread.of([share]), wanted
                )


def traffic(hosts: int) -> Iterator[ControllerResult]:
    """Count the messages and bytes that a client process sends per run."""
    with _service(hosts) as file, controller.connect(file) as client:
        devices = client.allocate(hosts)
        x, channel, sent = client.replicate(np.zeros(1), devices), client.channel, []
        for _ in range(2):  # the first round also sends the program
            for _ in range(RUNS):
                x = add.on(devices)(x)
            x.wait()
            sent.append(np.array([channel.messages_sent, channel.bytes_sent]))
    for what, value in zip(("messages", "bytes"), (sent[1] - sent[0]) / RUNS, strict=True):
        yield ControllerResult(tables.TRAFFIC, what, f"{hosts} hosts", Spread.of([value]))


if __name__ == "__main__":
    _compete(sys.argv[1], int(sys.argv[2]), sys.argv[3] == "1", float(sys.argv[4]))
