"""Rank program of `hpcdist bench asynchrony`: train with a fixed step time, so that CPU speed does not matter."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

from mpi4py import MPI

from hpcdist.errors import AgreedError
from hpcdist.mpi.world import world
from hpcdist.tools.bench.harness.timed_kernels import Device
from hpcdist.train import run
from hpcdist.train.asynchrony.delays import Delays


class FixedStepDelays(Delays):
    """Sleeps during asynchronous training, to give every step a fixed duration and to delay replacement workers.

    Args:
        each: Duration of a step, in seconds.
        late: Seconds that a spare rank waits before it replaces a failed worker.
    """

    def __init__(self, each: float, late: float) -> None:
        self._each, self._late, self._device = each, late, Device()

    def step(self, seconds: float) -> None:
        """Pad a training step to its fixed duration by sleeping. `seconds` is the time its real computation took."""
        self._device.compute(self._each - seconds)

    def join(self) -> None:
        """Sleep before a spare rank replaces a failed worker, to emulate the time needed to replace a host."""
        time.sleep(self._late)


def main(task: Path) -> None:
    """Run the training job described by the JSON file `task`. Results go to the run's output directory."""
    asked, comm = json.loads(task.read_text()), world()
    each = asked["step_s"] * asked["slow"].get(str(comm.rank), 1.0)
    try:
        run.train(comm, asked["settings"], delays=FixedStepDelays(each, asked["late_s"]))
    except AgreedError as error:
        print(error, file=sys.stderr)
        sys.exit(1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    MPI.Finalize()
