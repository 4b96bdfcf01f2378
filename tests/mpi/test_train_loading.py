"""Data from a function at scale: workers, skipped samples and what start-up reads. Also `--steps` and progress."""

import io
import os
import re
import signal
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy as np
import psutil
import pytest
from mpi4py import MPI
from rich.console import Console
from support.training import SHORT, draw_nothing, own_code, summary, train

from hpcdist.data import validation, validation_cache
from hpcdist.data.workers import DataWorker
from hpcdist.errors import AgreedError
from hpcdist.train import run
from hpcdist.train.inputs import open_data
from hpcdist.train.output import progress
from hpcdist.train.settings.config import Config
from hpcdist.train.step.trainer import Trainer
from hpcdist.util.stop_request import StopRequest

pytestmark = [pytest.mark.mpi, pytest.mark.long]

COMM = MPI.COMM_WORLD
CODE = """
import os, signal, sqlite3, threading
from concurrent.futures import ThreadPoolExecutor
import numpy as np

RANK = os.getpid()

class Samples:
    def __init__(self, count, bad=(), fatal=None, noise=np.random):
        self.count, self.bad, self.fatal, self.noise, self.failures = count, bad, fatal, noise, 0

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        if index in self.bad or (index == 30 and self.bad and (failures := self.failures) < 2):
            self.failures += index == 30
            raise OSError("truncated")
        if index == self.fatal and os.getpid() != RANK:
            os._exit(1)
        return (np.eye(4)[index % 4] + self.noise.normal(0, 0.3, 4)).astype(np.float32), index % 4

def data():
    return Samples(100), Samples(40)

def damaged():
    return Samples(100, bad=(0, 50)), Samples(40, bad=(7,))

def crashing():
    samples = Samples(100, fatal=50)
    samples.classes = 4  # or a worker would die while it counts them
    return samples, Samples(40)

def unseeded():
    return Samples(100, noise=np.random.default_rng()), Samples(40)

def unseeded_split():
    samples, order = Samples(140, noise=np.random.default_rng()), np.random.default_rng().permutation(140)
    return Chosen(samples, order[:100]), Chosen(samples, order[100:])

class Chosen:
    def __init__(self, samples, order):
        self.samples, self.order = samples, order

    def __len__(self):
        return len(self.order)

    def __getitem__(self, index):
        return self.samples[self.order[index]]

class Lazy:
    pool = None

    def __init__(self, count):
        self.samples, self.unpicklable = Samples(count), threading.Lock()

    def __len__(self):
        return len(self.samples)

    def __getitems__(self, indices):
        assert os.getpid() != RANK
        if not Lazy.pool:
            Lazy.pool, Lazy.database = ThreadPoolExecutor(1), sqlite3.connect(":memory:")
        rows = [self.database.execute("select ?", [index]).fetchone()[0] for index in indices]
        return [*self.pool.map(self.samples.__getitem__, rows)]

def lazy():
    return Lazy(100), Lazy(40)

class Hanging(Samples):
    classes = 4

    def __getitem__(self, index):
        if index == self.fatal and os.getpid() != RANK:
            signal.pause()
        return super().__getitem__(index)

def hanging():
    return Hanging(100, fatal=50), Samples(40)

def hanging_test():
    return Hanging(100), Hanging(400, fatal=398)

def even():
    return Samples(72), Samples(72)

def threes(samples):
    assert len(samples) == 3
    return tuple(map(np.array, zip(*samples)))

class Threes:
    def __init__(self, classes):
        assert classes == 4
        self.parameters = {"w": np.zeros(4)}

    def loss_and_gradients(self, weights, x, y):
        return 1.0, {"w": np.ones(3) @ x}

def streams():
    return iter(()), iter(())
"""


@pytest.fixture
def own(shared):
    settings = own_code(shared, CODE)
    return lambda data="data", **others: settings(data=data) | {"batch": 12, "warmup": 2, "model": "softmax"} | others


def said(out, **settings):
    text = io.StringIO()
    train(out, console=Console(file=text), **settings)
    return COMM.bcast(text.getvalue())


@pytest.mark.parametrize("extra", [{"accumulate": 2}, {"policy": "noise-scale", "epochs": 4}], ids=str)
def test_workers_change_no_result_and_survive_the_stop_signals(shared, own, monkeypatch, extra):
    expected = train(shared / "none", **own(**extra))
    step, workers = Trainer.step, set()

    def signal_workers(trainer, stop):
        workers.update(psutil.Process().children())
        for worker in workers:
            worker.send_signal([signal.SIGUSR1, signal.SIGTERM, signal.SIGINT][trainer.completed_steps % 3])
        return step(trainer, stop)

    earlier = set(psutil.Process().children())
    monkeypatch.setattr(
        psutil.Process, "children", lambda process, old=psutil.Process.children: set(old(process)) - earlier
    )
    monkeypatch.setattr(Trainer, "step", signal_workers)
    assert train(shared / "three", **own(data_workers=3, **extra)) == expected
    assert len(workers) == 3
    assert not any(worker.is_running() for worker in workers)


def test_each_worker_has_its_own_offset_in_an_open_file(tmp_path):
    (tmp_path / "records").write_bytes(b"abcdefgh")
    with (tmp_path / "records").open("rb", buffering=0) as file:
        file.seek(2)
        workers = [
            DataWorker(SimpleNamespace(read=file.read, skipped={}, become_worker=lambda *place: None)) for _ in range(2)
        ]
        for worker in workers:
            worker.submit(2)
            assert worker.result().batch == b"cd"
            worker.close()
        assert file.read(2) == b"cd"


def test_with_workers_the_rank_reads_no_sample(shared, own):
    expected = train(shared / "plain", **own(validation=0.2))
    assert train(shared / "lazy", **own("lazy", validation=0.2, data_workers=2)) == expected


@pytest.mark.parametrize(("data", "sample"), [("hanging", 50), ("hanging_test", 398)])
def test_a_long_wait_is_reported_and_ends_at_a_stop_request(shared, own, monkeypatch, data, sample):
    def stop_at_the_report(message, activity):
        stop.requested |= bool(re.search(rf"data worker [01] .* samples? (\d+, )*{sample}\b", activity))

    monkeypatch.setattr("hpcdist.data.workers.LONG_WAIT", 0)
    monkeypatch.setattr("hpcdist.data.workers.STOP_GRACE", 0)
    monkeypatch.setattr("hpcdist.data.workers.logger.warning", stop_at_the_report)
    monkeypatch.setattr("hpcdist.train.step.accuracy.CHECKED", 1)
    draw_nothing(monkeypatch)
    with StopRequest() as stop:
        assert not run.train(COMM, SHORT | own(data, data_workers=2, out=str(shared / "run"))).completed
    assert (shared / "run" / "stopped.json").exists()
    assert "resumed from" in said(shared / "run", **own(data, resume="auto", data_workers=0))
    train(shared / "whole", **own(data))
    assert summary(shared / "run")["test_loss"] == summary(shared / "whole")["test_loss"]


@pytest.mark.parametrize("workers", [0, 1])
def test_no_check_refuses_code_that_takes_only_the_batches_of_the_run(shared, own, workers):
    code = {"model": own("Threes")["data"], "collate": own("threes")["data"]}
    assert train(shared, **own("even", batch=3 * COMM.size, drop_last=True, data_workers=workers, **code))


def test_a_dead_worker_ends_the_run_with_a_checkpoint(shared, own):
    with pytest.raises(AgreedError, match=r"data worker \d+ has died.*is saved"):
        train(shared / "run", **own("crashing", data_workers=2))
    assert train(shared / "run", **own("crashing", resume="auto")) == train(shared / "whole", **own("crashing"))


@pytest.mark.soak
@pytest.mark.parametrize("workers", [0, 2])
def test_unreadable_samples_are_retried_and_skipped_up_to_the_limit(shared, own, workers):
    with pytest.raises(AgreedError, match=r"truncated \(--skip-unreadable N"):
        train(shared / "none", **own("damaged"))
    with pytest.raises(AgreedError, match="3 samples are unreadable, which is more than --skip-unreadable 2"):
        train(shared / "two", **own("damaged", skip_unreadable=2, data_workers=workers))
    output = said(shared / "three", **own("damaged", skip_unreadable=3, data_workers=workers))
    assert [output.count(f"warning: skipped ({count} of 3)") for count in (1, 2, 3)] == [1, 1, 1]
    output = said(shared / "three", **own("damaged", resume="auto", epochs=3))
    assert "skipped" not in output
    assert "unreadable samples were left out: 1 of the test set, 2 of the train set" in output


def test_classes_are_counted_once_and_not_again_on_resume(shared, own):
    assert "was read to count the classes" in said(shared, **own())
    assert "was read to count the classes" not in said(shared, **own(resume="auto", epochs=3))


@pytest.mark.mpi(min_size=2)
def test_samples_with_their_own_generator_need_the_same_split_on_all_ranks(shared, own):
    with pytest.raises(AgreedError, match="returns other samples on each rank"):
        train(shared, **own("unseeded_split"))


def test_samples_with_their_own_generator_train_with_a_warning(shared, own):
    assert "a random generator of their own" in said(shared, **own("unseeded"))
    with pytest.raises(AgreedError, match=r"is a stream.*DDP"):
        train(shared / "stream", **own("streams"))


def test_a_file_is_validated_again_only_after_a_change(shared, monkeypatch):
    def blocks_read():
        reads.clear()
        with open_data(COMM, Config(data=str(path))) as data:
            return sum(COMM.allgather(len(reads))), data.digest

    def write(value):
        COMM.Barrier()
        if COMM.rank == 0:
            with h5py.File(path, "a") as file:
                for split in ("train", "test"):
                    file.require_dataset(f"{split}/x", (4, 2), np.float32)[...] = value
                    file.require_dataset(f"{split}/y", (4,), np.int64)[...] = [0, 1, 0, 1]
            os.utime(path, ns=(1, value))
        COMM.Barrier()

    path, reads, validate = Path(shared, "data.h5"), [], validation._summary
    monkeypatch.setenv("XDG_CACHE_HOME", str(shared))
    monkeypatch.setattr(validation_cache, "SMALLEST", 0)
    monkeypatch.setattr(validation, "_summary", lambda *block: (reads.append(block), validate(*block))[1])
    write(1)
    (first, digest), second = blocks_read(), blocks_read()
    assert (first, second) == (2, (0, digest))
    write(2)
    assert blocks_read() != (2, digest)
    assert blocks_read()[0] == 0


@pytest.mark.parametrize("mode", [{}, {"preset": "synchronous"}], ids=str)
def test_a_run_in_steps_evaluates_reports_and_can_be_extended(shared, own, monkeypatch, mode):
    monkeypatch.setattr(progress, "INTERVAL", 0.0)
    settings = own(steps=12, eval_every=5, batch=10, **mode)
    output = said(shared, **settings)
    assert "step 3 of 12  loss" in output
    assert ("%, waiting" in output) == (not mode)
    assert [row["step"] for row in summary(shared)["epochs"]] == [5, 10, 12]
    assert summary(shared)["epochs"][-1]["learning_rate"] < 0.01, "the schedule must span the steps"
    assert train(shared, **settings | {"resume": "auto", "steps": 16})[-1].step == 16
    assert summary(shared)["resumed_from"] == 12
    del settings["steps"]
    assert train(shared, **settings | {"resume": "auto", "epochs": 2})[-1].step == 20
