"""`python -m hpcdist.dropin [OPTIONS] script.py ARGS`: run an mpi4py or PyTorch script on hpcdist.

MPI, NumPy and PyTorch are not imported before the script does so, because scripts configure them first.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence

from hpcdist.dropin import startup
from hpcdist.dropin.program import run


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m hpcdist.dropin",
        usage="%(prog)s [--always] [--report] [--reproducible] (SCRIPT | -m MODULE | -c CODE) [ARGS ...]",
        description="Run an unmodified program on hpcdist: the blocking collectives of mpi4py, and the "
        "torch.distributed groups that would use Gloo or MPI. Pass the same options on all ranks.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--always",
        action="store_true",
        help="Use hpcdist for every call that it covers, even where the MPI library is faster. Small rooted "
        "collectives such as Bcast then synchronize the ranks.",
    )
    parser.add_argument(
        "--report",
        action="store_true",
        help="At exit, print the calls, bytes and time of rank 0's mpi4py collectives by path, and the "
        "other ranks' totals. The smallest share of the run bounds any gain, because the others include waiting. The "
        "report itself takes time, so compare whole runs without it.",
    )
    parser.add_argument(
        "--reproducible",
        action="store_true",
        help="Add in the canonical order, so that the bits of a sum depend only on the ranks' values.",
    )
    return parser


def main(arguments: Sequence[str]) -> None:
    """Run the program that follows the options in `arguments`."""
    first = next((i for i, word in enumerate(arguments) if not word.startswith("--") and word != "-h"), len(arguments))
    parser, program = _parser(), list(arguments[first:])
    options = parser.parse_args(arguments[:first])
    if not program or program in (["-m"], ["-c"]):
        parser.error("name the program to run, for example script.py")
    if program[0] not in ("-m", "-c", "-") and not os.path.exists(program[0]):
        parser.error(f"the script {program[0]} does not exist")
    startup.turn_on(options.always, options.report, options.reproducible)
    startup.redirect_torch()
    startup.set_torch_variables()  # a program may read them before it imports PyTorch
    run(program)


if __name__ == "__main__":
    main(sys.argv[1:])
