"""Write a tuning string for UCC's UCX transport layer, as one line for ucc.conf or a shell.

UCC has two of the algorithm families of Open MPI and MPICH, so the export carries over the size at which one family
overtakes the other. UCC's own implementations have not been measured: test the result before relying on it.
"""

from __future__ import annotations

from pathlib import Path

from hpcdist.sweep.export.table import Table, TuningFormat, shell_path, translated

ALGORITHMS = {
    "recursive_doubling": "knomial",
    "recursive_multiplying": "knomial",
    "recexch": "knomial",
    "rabenseifner": "sra_knomial",
    "reduce_scatter_allgather": "sra_knomial",
    "k_reduce_scatter_allgather": "sra_knomial",
}


def write(table: Table, base: Path | None = None) -> str:
    """Return the line UCC_TL_UCP_TUNE=token#token..., where each token is coll:sizes:memory:[ranks]:@algorithm."""
    tokens = [
        f"allreduce:{max(0, low - 1)}-{'inf' if high is None else high}:host:[{ranks}-{ranks}]:@{name}"
        for ranks, brackets in sorted(table.items())
        for low, high, name in translated(brackets, ALGORITHMS)
    ]
    return f"UCC_TL_UCP_TUNE={'#'.join(tokens)}\n"


def use(path: Path) -> list[str]:
    """Return the shell lines that make an Open MPI built with UCC use the tuning string in the file `path`."""
    return [
        "# UCC itself was not measured: compare before you rely on it",
        f'export "$(cat {shell_path(path)})"',
        "export OMPI_MCA_coll_ucc_enable=1 OMPI_MCA_coll_ucc_priority=100",
    ]


FORMAT = TuningFormat("", ALGORITHMS, write, use)
