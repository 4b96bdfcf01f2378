"""A batch reaches the rank as it left the worker, and keeping it holds no descriptor."""

import faulthandler
import os
import resource
import signal
import socket
import sys
from multiprocessing import Pipe
from types import SimpleNamespace

import numpy as np
import pytest

from hpcdist.data import handover
from hpcdist.data.workers import DataWorker

IMAGES = np.arange(8 * 3 * 64 * 64, dtype=np.float32).reshape(8, 3, 64, 64)


def passed(value):
    packed = handover.pack(value)
    ours, theirs = Pipe()
    with ours, theirs:
        handover.send(theirs, packed)
        return handover.receive(ours), len(packed.pickled)


@pytest.mark.parametrize(
    "x",
    [
        IMAGES,
        IMAGES.transpose(0, 2, 3, 1),
        IMAGES[:, ::-2],
        IMAGES.astype(">f8"),
        IMAGES.reshape(8, -1).view([("a", "f", (12_287,)), ("b", "i")]),
    ],
    ids=["contiguous", "transposed", "strided", "big-endian", "structured"],
)
def test_a_large_array_does_not_cross_the_pipe(x):
    received, piped = passed({"x": x, "y": np.arange(8), "twice": x})
    assert piped < 2000
    assert received["x"].dtype == x.dtype
    assert received["x"].flags.writeable
    assert received["x"] is received["twice"]
    np.testing.assert_array_equal(received["x"], x)
    np.testing.assert_array_equal(received["y"], np.arange(8))


def test_kept_batches_hold_no_descriptors_and_stay_intact():
    before = len(os.listdir("/proc/self/fd"))
    kept = [passed(IMAGES + number)[0] for number in range(20)]
    assert len(os.listdir("/proc/self/fd")) <= before
    assert [batch.flat[0] for batch in kept] == [*range(20)]


def test_a_default_timeout_of_sockets_leaves_the_pipe_blocking():
    ours, theirs = Pipe()
    socket.setdefaulttimeout(60)
    try:
        handover.send(theirs, handover.pack(IMAGES))
        handover.receive(ours)
    finally:
        socket.setdefaulttimeout(None)
    assert os.get_blocking(ours.fileno())
    assert os.get_blocking(theirs.fileno())


def worker_of(read, become_worker=lambda *place: None):
    data = SimpleNamespace(read=read, skipped={}, become_worker=become_worker, name_samples=lambda *request: "sample 1")
    worker = DataWorker(data)
    worker.submit("train", [1])
    return worker


def test_without_shared_memory_a_batch_crosses_the_pipe(monkeypatch):
    monkeypatch.setattr("hpcdist.transport.node_memory._libc", None)
    worker = worker_of(lambda *request: IMAGES)
    received = worker.result().batch
    worker.close()
    assert received.flags.writeable
    np.testing.assert_array_equal(received, IMAGES)


class Unloadable:
    def __reduce__(self):
        return int, ("no number",)


def crash(*request):
    faulthandler.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.kill(os.getpid(), signal.SIGSEGV)


@pytest.mark.parametrize(
    ("functions", "cause"),
    [
        ([lambda *request: os.kill(os.getpid(), signal.SIGKILL)], "killed, perhaps for lack of memory"),
        ([crash], "Segmentation fault (signal 11)"),
        ([lambda *request: os._exit(3)], "exited with code 3"),
        ([lambda *request: sys.exit("no licence")], "SystemExit('no licence')"),
        ([lambda *request: {}["key"]], "KeyError('key')"),
        ([lambda *request: Unloadable()], "no number"),
        ([lambda *request: IMAGES, lambda *place: 1 / 0], "ZeroDivisionError"),
    ],
)
def test_a_workers_failure_is_reported_with_its_own_cause(functions, cause):
    worker = worker_of(*functions)
    message = str(worker.result().batch)
    worker.close()
    assert cause in message
    assert ("memory" in message) == ("memory" in cause)
