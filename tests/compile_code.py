"""Precompile the Numba kernels on all cores, so that parallel tests in a fresh environment do not wait for them."""

import importlib
import os
from concurrent.futures import ProcessPoolExecutor

from hpcdist.kernels.machine_code import code_of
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


def compile_module(name: str) -> None:
    """Compile or load the functions of a module. The simulator's module compiles on import."""
    if name not in FUNCTIONS:
        importlib.import_module(f"hpcdist.{name}")
    for function in FUNCTIONS.get(name, ()):
        code_of(name, function)


if __name__ == "__main__":
    with ProcessPoolExecutor(os.cpu_count()) as processes:
        list(processes.map(compile_module, [*FUNCTIONS, "simulate.flow_loops"]))
