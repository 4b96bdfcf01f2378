"""`hpcdist train --dry-run`: print the data set, the model, and each setting with its source, without training."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from mpi4py import MPI
from rich.console import Console

from hpcdist.mpi.collective_errors import on_root
from hpcdist.train.asynchrony.delays import Delays
from hpcdist.train.asynchrony.driver import Asynchronous
from hpcdist.train.method import RunState
from hpcdist.train.output.progress import print_line
from hpcdist.train.resuming.begin import begin, identify
from hpcdist.train.resuming.recovery import RecoveryState, retrying
from hpcdist.train.resuming.situation import Start
from hpcdist.train.run import MakeMethod, preflight
from hpcdist.train.settings.config import Config
from hpcdist.train.synchronous import Synchronous
from hpcdist.util.stop_request import StopRequest
from hpcdist.util.user_code import names_code


def report_dry_run(comm: MPI.Intracomm, settings: dict[str, Any], given: Mapping[str, str], console: Console) -> None:
    """Set up a training run, print its description on rank 0, and discard it without training. Collective.

    Args:
        comm: All ranks of the run.
        settings: The `Config` fields that the user set.
        given: The source of each of these settings: a file name, or "given" for a flag.
        console: The console that rank 0 prints to.

    Raises:
        AgreedError: On all ranks, if the run could not start.
    """
    make_method: MakeMethod = partial(Synchronous, memory=RecoveryState())
    command = identify(comm, settings)
    if on_root(comm, lambda: begin(command).config.preset):
        make_method = partial(Asynchronous, retry=retrying(comm), delays=Delays(), stop=StopRequest())
    run = preflight(comm, command, make_method)
    with run.method.state.data:
        run.describe(console, [], explain=True)
        if comm.rank == 0:
            for line in (*_data_and_layer_lines(run.method.state), *_settings(run.start, given)):
                print_line(console, line)
        run.close()


def _data_and_layer_lines(state: RunState) -> Iterator[str]:
    """Yield one line that describes the data set and one that lists the model's layers."""
    data, sizes = state.data, state.data.sizes
    yield (
        f"data: {data.path}, {sizes['train']} samples for training and {sizes['test']} for testing, "
        f"of shape {list(data.sample_shape)}"
        + ("" if names_code(state.config.data) else f", in {data.classes} classes")
    )
    yield "layers: " + ", ".join(f"{name} {list(shape)}" for name, shape in state.model.shapes.items())


def _settings(start: Start, given: Mapping[str, str]) -> Iterator[str]:
    """Yield a TOML line for each setting, with the source of its value as a comment."""
    default = Config().to_toml().splitlines()
    for line, usual in zip(start.config.to_toml().splitlines(), default, strict=True):
        name = line.partition(" = ")[0]
        source = given.get(name) or ("default" if line == usual or not start.checkpoint else "checkpoint")
        yield f"{line:<40}  # {source}"
