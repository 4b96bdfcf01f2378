"""What the ranks do: train with a preset, with steps that take as long as is said, so that no core sets the pace."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

from mpi4py import MPI

from hpcdist.asynchrony.local_steps import Delays
from hpcdist.bench.harness.timed_kernels import Device
from hpcdist.errors import AgreedError
from hpcdist.mpi.world import world
from hpcdist.train.asynchronous import driver


class Timed(Delays):
    """Steps of one length.

    Args:
        each: Seconds of a step.
        late: Seconds until a rank takes the place of a lost one.
    """

    def __init__(self, each: float, late: float) -> None:
        self._each, self._late, self._device = each, late, Device()

    def step(self, seconds: float) -> None:
        """Sleep for the rest of it."""
        self._device.compute(self._each - seconds)

    def join(self) -> None:
        """Sleep."""
        time.sleep(self._late)


def main(task: Path) -> None:
    """One run, whose results are in its folder."""
    asked, comm = json.loads(task.read_text()), world()
    each = asked["step_s"] * asked["slow"].get(str(comm.rank), 1.0)
    try:
        driver.train(comm, asked["settings"], delays=Timed(each, asked["late_s"]))
    except AgreedError as error:
        print(error, file=sys.stderr)
        sys.exit(1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    MPI.Finalize()
