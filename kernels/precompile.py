"""The command `hpcdist precompile`: fill the cache of machine code before the first job."""

from __future__ import annotations

import os
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec

import click

from hpcdist.kernels import machine_code
from hpcdist.kernels.reduce import DTYPES

FUNCTIONS = {
    "kernels.in_order_loops": (*DTYPES, "with_numpy_loop"),
    "executor.unbound.shared_loops": ("direct", "single_copy", "two_shot"),
    "executor.unbound.message_loops": ("run",),
    "executor.unbound.entry_loops": ("enter", "resume"),
    "executor.intranode.bounce_loops": ("run", "begin", "advance"),
    "executor.table_loops": ("advance",),
    "kernels.half_loops": ("float16", "bfloat16"),
    "kernels.level_loops": ("pack", "unpack", "largest", "to_levels", "from_levels", "to_signs", "from_signs"),
    "kernels.widen_loops": ("enter", "leave"),
    "kernels.row_loops": ("spread", "float32", "float64"),
    "kernels.copy_loops": ("copy", "stream"),
    "transport.barrier_loops": ("begin", "is_over"),
}


def _compile_module(module: str) -> bool:
    """Compile the functions of `hpcdist.<module>` that are not cached yet, and return whether all are now."""
    machine_code.logger.addFilter(lambda record: not record.getMessage().startswith("hpcdist: compiling"))
    for name in FUNCTIONS[module]:
        machine_code.code_of(module, name)
    return all(machine_code.is_cached(module, name) for name in FUNCTIONS[module])


@click.command()
def precompile() -> None:
    """Compile the machine code of all collectives and codecs for this CPU model, so that no job has to.

    Run it as the owner of the installation, once on each kind of node. All users then read that cache, even if the
    installation is read-only.
    """
    if not find_spec("numba"):
        raise click.ClickException("compiling needs Numba: pip install 'hpcdist[fast]'")
    with ProcessPoolExecutor(min(len(FUNCTIONS), len(os.sched_getaffinity(0)))) as processes:
        is_complete = all(list(processes.map(_compile_module, FUNCTIONS)))
    if not is_complete:
        raise click.ClickException(f"the code was compiled, but {machine_code.NOT_CACHED}")
    folders = (folder for module in FUNCTIONS for folder in machine_code.candidate_folders(module))
    places = sorted({str(folder.parent) for folder in folders if folder.exists()})
    click.echo(f"{sum(map(len, FUNCTIONS.values()))} compiled functions are cached in {' and '.join(places)}")
