"""Compile mutants of all-reduce functions. Each is refused, or has the bits that it gives under the real MPI."""

import argparse
import tempfile
from collections import Counter
from pathlib import Path

import numpy as np
from mpi4py import MPI
from support.compiled_cases import check_bits

import hpcdist
from soak.mutated_functions import mutants


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=300)
    given = parser.parse_args()
    comm = MPI.COMM_WORLD
    outcomes = Counter()
    with tempfile.TemporaryDirectory() as own:
        folder = Path(comm.bcast(own))
        for number, text in enumerate(mutants(given.seed, given.count)):
            if comm.rank == 0:
                (folder / f"mutant{number}.py").write_text(text)
            comm.Barrier()
            name = f"{folder}/mutant{number}.py:allreduce"
            count = (3001, 96, 5)[number % 3]
            try:
                hpcdist.plan(comm, np.zeros(count, "f4"), algorithm=f"compiled:{name}").close()
            except hpcdist.ArgumentError as error:
                if " is wrong on " in str(error):
                    outcomes["wrong"] += 1
                else:
                    outcomes["uses collectives" if "are MPI's own" in str(error) else "refused"] += 1
                continue
            check_bits(comm.Dup(), name, count)
            outcomes["compiled with its own bits"] += 1
    if comm.rank == 0:
        print(f"{comm.size} ranks, seed {given.seed}: {dict(outcomes)}")
    assert outcomes["compiled with its own bits"] >= max(1, 2 * outcomes["refused"]), "two thirds must compile"


if __name__ == "__main__":
    main()
