"""`python -m hpcdist.dropin [--always] [--report] script.py ARGS`: run an mpi4py or PyTorch script on hpcdist.

MPI, NumPy and PyTorch are not imported before the script does so, because scripts configure them first.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence

from mpi4py.run import run_command_line

from hpcdist.dropin import torch_backend
from hpcdist.mpi.torch_variables import from_launcher
from hpcdist.util.import_hooks import after_import


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m hpcdist.dropin",
        usage="%(prog)s [--always] [--report] (SCRIPT | -m MODULE | -c CODE) [ARGS ...]",
        description="Run an unmodified program on hpcdist: the blocking buffer collectives of mpi4py, and the "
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
        "--report", action="store_true", help="At exit, print how many of rank 0's calls took each path."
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

    def wrap_world() -> None:
        from hpcdist.dropin.communicator import replace_world

        replace_world(options.always, options.report)

    after_import("mpi4py.MPI", wrap_world)
    after_import(torch_backend.C10D, torch_backend.redirect)
    os.environ.update(from_launcher(os.environ) | dict(os.environ))
    run_command_line(program)


if __name__ == "__main__":
    main(sys.argv[1:])
