"""One launch: take each unfinished case to its next disturbance or its end. A kill ends the launch."""

import json
import logging
import multiprocessing
import os
import signal
import sys
import threading
import warnings
from contextlib import suppress
from pathlib import Path
from unittest import mock

import torch.distributed as dist
from mpi4py.MPI import COMM_WORLD as COMM

from hpcdist.checkpoint import committed
from hpcdist.errors import ArgumentError
from hpcdist.sgd.loop import notes
from soak.generated_loops.cases import case_of
from soak.generated_loops.loop import train


def note(folder, **event):
    with (folder / "events").open("a") as file:
        file.write(json.dumps(event) + "\n")


def send(name):
    """Signal this rank and its workers, as Slurm does."""
    for pid in (*(child.pid for child in multiprocessing.active_children()), os.getpid()):
        with suppress(ProcessLookupError):
            os.kill(pid, getattr(signal, name))


def notices_omission(case, folder):
    """Return whether a loop without a piece of its state is refused, at the latest when its resume is verified."""
    try:
        with mock.patch.object(notes, "logger"):  # a warning would fail the generator
            for launch in range(2):
                with suppress(SystemExit):
                    train(case, folder, launch, None, lambda step: step >= 2 and send("SIGUSR1"), case.omission)
    except ArgumentError as error:
        return any(words in str(error) for words in ("the resume is not exact", "not saved", "would be reset"))
    return False


def advance(case, folder, events):
    if not events:
        bits = COMM.gather(train(case, folder / "undisturbed", 0, 10**6, lambda step: None))
        is_noticed = notices_omission(case, folder / "incomplete")
        if COMM.rank == 0:
            note(folder, expected=bits, noticed=is_noticed)
    done = sum("signal" in event for event in events)
    pending = [each for each in case.disturbances[done : done + 1] if each.rank == COMM.rank]
    timers = []

    def after_step(step):
        for timer in timers:
            timer.join()
        if pending and pending[0].step <= step < 15:  # each loop has a later step
            disturbance = pending.pop()
            note(folder, signal=disturbance.signal)
            timers.append(threading.Timer(disturbance.delay, send, [disturbance.signal]))
            timers[0].start()

    launch = COMM.bcast(done if committed(folder / "disturbed") else 0)
    try:
        outcome = {"found": COMM.gather(train(case, folder / "disturbed", launch, case.save_every, after_step))}
    except SystemExit as stop:
        outcome = {"code": stop.code}
    if COMM.rank == 0:
        note(folder, **outcome)


if __name__ == "__main__":
    warnings.simplefilter("ignore")  # PyTorch comments on the order of the calls
    logging.basicConfig(format="%(message)s")
    dist.init_process_group("hpcdist")
    for folder in map(Path, sys.argv[1:]):
        events = COMM.bcast([*map(json.loads, (folder / "events").read_text().splitlines())])
        if COMM.rank == 0:
            print(case_of(int(folder.name)), file=sys.stderr, flush=True)
        advance(case_of(int(folder.name)), folder, events)
    dist.destroy_process_group()
