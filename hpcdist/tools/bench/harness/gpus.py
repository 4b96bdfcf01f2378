"""Run a benchmark's function on ranks that each have a GPU."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import click

from hpcdist.device import Accelerator
from hpcdist.kernels.device import cupy_with_gpu
from hpcdist.sweep.command import device_or_error
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import ABOUT, Report, Row
from hpcdist.util.launcher_variables import started

Measure = Callable[[Any, Accelerator], Iterable[Row]]  # a function of the communicator and the rank's GPU


def measure_on_gpus(report: Report, measure: Measure, ranks: Iterable[int]) -> None:
    """Add a section for each number of `ranks`, as `measure_on` does. They share GPUs if there are too few."""
    if not started(os.environ):  # a rank must not start CUDA before it has selected its GPU
        try:
            cupy_with_gpu()
        except RuntimeError as error:
            raise click.ClickException(f"nothing was measured: {error}") from None
    measure_on(report, partial(_described, measure), ranks, before_mpi=partial(device_or_error, "cuda"))


def _described(measure: Measure, comm: Any) -> Iterator[Row]:
    from hpcdist.mpi import machine
    from hpcdist.mpi.collective_errors import agree
    from hpcdist.sweep.report import devices

    gpu, problem = device_or_error("cuda")
    agree(comm, gpu is not None, f"nothing was measured: {problem}")
    assert gpu
    yield {ABOUT: devices(machine.devices(comm, gpu))}
    yield from measure(comm, gpu)
