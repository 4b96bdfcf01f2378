"""Write MPICH's algorithm selection file, the JSON that MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE names.

The file is a decision tree with conditions as keys and algorithms as leaves. MPICH has no fallback: a collective or
case that is missing from the file aborts the program. The output is therefore MPICH's default table, with only the
all-reduces at the measured rank counts replaced. The default table is extracted from the library binary, because it
may not be installed as a file.

Some MPICH algorithms support only certain calls, and MPICH does not check this for algorithms named in the file. The
file therefore selects them under a condition, and uses the default table for all other calls.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpcdist.collectives.choose.table import Bracket
from hpcdist.sweep.export.table import AUTO, Table, TuningFormat, shell_path
from hpcdist.util.text_files import parse_json, read_text

Tree = dict[str, Any]

_NAMES = (
    "smp", "recursive_doubling", "recursive_multiplying", "reduce_scatter_allgather", "tree", "recexch", "ring",
    "k_reduce_scatter_allgather",
)  # fmt: skip
ALGORITHMS = {AUTO: "", "nb": "MPIR_Allreduce_allcomm_nb"} | {name: f"MPIR_Allreduce_intra_{name}" for name in _NAMES}

# Algorithm parameters, set to the defaults of MPICH's control variables because a sweep measures with those.
PARAMETERS = {
    "recursive_multiplying": ("k=2",),
    "tree": ("tree_type=knomial_1", "k=2", "chunk_size=0", "buffer_per_child=0"),
    "recexch": ("k=2", "single_phase_recv=0"),
    "k_reduce_scatter_allgather": ("k=2", "single_phase_recv=0"),
}
# For algorithms with restrictions: (condition where it does not apply, condition where it does).
UNFIT = {
    "reduce_scatter_allgather": ("count<pow2", "count=any"),
    "k_reduce_scatter_allgather": ("count<pow2", "count=any"),
    "smp": ("comm_hierarchy=flat", "comm_hierarchy=parent"),
}
TABLE = re.compile(rb'\{"collective=[^\0]*algorithm=MPIR_Allreduce_[^\0]*')


def write(table: Table, base: Path | None = None) -> str:
    """Return the text of the MPICH selection file.

    Args:
        table: The algorithm to use per rank count and size range.
        base: Selection file to modify. Default: the table built into the library that mpi4py loads.

    Raises:
        ValueError: If the base table is missing or has no entry for intra-communicator all-reduce.
    """
    document = parse_json(read_text(base), base) if base else _builtin()
    try:
        kinds = document["collective=allreduce"]
        own = kinds["comm_type=intra"]
    except (KeyError, TypeError):
        where = base or "the table inside of the MPI library"
        raise ValueError(
            f'{where} has no "collective=allreduce" with a "comm_type=intra"; pass a complete MPICH selection file '
            "with --base"
        ) from None
    kinds["comm_type=intra"] = _by_ranks(table, own)
    return json.dumps(document, indent=1) + "\n"


def _by_ranks(table: Table, own: Tree) -> Tree:
    """Return the part of MPICH's decision tree that branches on communicator size.

    Sizes that are not in `table` keep `own`, MPICH's default subtree. Sizes ascend, because the first match wins.
    """
    tree: Tree = {}
    for ranks, brackets in sorted(table.items()):
        tree[f"comm_size<{ranks}"] = own
        tree[f"comm_size<={ranks}"] = {"is_op_built_in=yes": _by_size(brackets, own), "is_op_built_in=no": own}
    return tree | {"comm_size=any": own}


def _by_size(brackets: Sequence[Bracket], own: Tree) -> Tree:
    conditions = ("avg_msg_size=any" if b.max_bytes is None else f"avg_msg_size<={b.max_bytes}" for b in brackets)
    return {condition: _leaf(b.algorithm, own) for condition, b in zip(conditions, brackets, strict=True)}


def _leaf(algorithm: str, own: Tree) -> Tree:
    if algorithm == AUTO:
        return own
    leaf: Tree = {f"algorithm={ALGORITHMS[algorithm]}": {text: {} for text in PARAMETERS.get(algorithm, ())}}
    if algorithm not in UNFIT:
        return leaf
    unfit, fit = UNFIT[algorithm]
    return {unfit: own, fit: leaf}


def _builtin() -> Tree:
    """Extract the default selection table from the MPI library that mpi4py loads, without initializing MPI.

    Raises:
        ValueError: If the library contains no such table, for example because it is not MPICH.
    """
    import mpi4py  # imported late: only this function needs the MPI library

    mpi4py.rc.initialize = False
    from mpi4py import MPI  # noqa: F401 - loads the library

    from hpcdist.mpi.library import libraries

    for path in libraries():
        found = TABLE.search(Path(path).read_bytes())
        if found:
            return json.loads(found.group())
    raise ValueError(
        f"no MPICH selection table found in {', '.join(libraries()) or 'any loaded library'}; run this command where "
        "mpi4py loads the measured MPICH, or pass --base with src/mpi/coll/coll_selection.json from its source"
    )


def use(path: Path) -> list[str]:
    """Return the shell lines that make MPICH use the selection file at `path`.

    They also disable MPICH's device-level collectives, which would bypass the file.
    """
    return [
        f"export MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE={shell_path(path)}",
        "export MPIR_CVAR_ALLREDUCE_DEVICE_COLLECTIVE=0",
    ]


FORMAT = TuningFormat("MPICH", ALGORITHMS, write, use, has_base=True)
