"""Time explicit code in training: beside the ring's plan, and with a model that needs the rank's only core."""

import csv
import json
import os
import statistics
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from support.pages import ROOT, programs

from soak.on_hosts import THIS_MPI, hosts, hpcdist, write_report

EXPLICIT = {"`explicit:ring`": "explicit:ring", "The README's function": "explicit:mine.py:allreduce"}
COUNTS = 2, 3, 4, 5, 6
LIMIT = 1.1
RATES = 200, 1000, 20_000  # Mbit/s
LAYERS = 8
ROUNDS = 31
SERIAL = """
from hpcdist import explicit
import mine
def ring(comm, buffer):
    explicit.ring_scatter_reduce(comm, buffer)
    explicit.ring_all_gather(comm, buffer)
def readme(comm, buffer):
    mine.allreduce(comm, buffer)
"""
PAIRS = {  # each algorithm, and the code without overlap that it is compared with
    "`explicit:ring`": ("explicit:ring", "explicit:serial.py:ring"),
    "The README's function": ("explicit:mine.py:allreduce", "explicit:serial.py:readme"),
    "The ring's plan": ("ring", "explicit:serial.py:ring"),
}
METHOD = (
    "`make bench-explicit-overlap`. All hosts are virtual and lossless, and a step has 8 buckets of 1 MiB. In the rows "
    "with a sleeping model, a study in the set-up of `make bench-training-study` gives the mean step over that of the "
    f"ring's plan; the limit is {LIMIT}. In the others, each of 2 ranks is bound to one core, on which it multiplies "
    f"matrices between its calls of `ready`. The algorithms alternate in {ROUNDS} rounds. A figure is the median, with "
    "the quartiles, of the step over that of the same explicit code without overlap."
)


def over_the_plan(folder):
    """Yield a row for each explicit code, with its step over the ring's on each number of hosts."""
    arguments = (
        f"train --study study --data teacher --model {ROOT}/jobscripts/synthetic_model.py:make "
        f"--ranks {','.join(map(str, COUNTS))} --algorithm ring,{','.join(EXPLICIT.values())}"
    )
    with hosts(max(COUNTS), 200) as place:
        hpcdist(place, THIS_MPI, max(COUNTS), arguments, folder, PARAMETERS=1 << 21, LAYERS=LAYERS, COMPUTE_SECONDS=0.6)
    rows = csv.DictReader(Path(folder, "study/training.csv").read_text().splitlines())
    steps = {(int(row["ranks"]), row["algorithm"]): float(row["step_s"]) for row in rows}
    for label, name in EXPLICIT.items():
        yield label, [steps[ranks, name] / steps[ranks, "ring"] for ranks in COUNTS]


def over_no_overlap(folder, mbit):
    """Return the ratios of each of `PAIRS` in all rounds, on links of `mbit`."""
    with hosts(2, mbit) as place:
        (process,) = place.ranks(THIS_MPI, 2, ["-m", "soak.explicit_overlap", "--rank"])
        variables = os.environ | process.variables | {"OMP_NUM_THREADS": "1"}
        subprocess.run(process.argv, env=variables, cwd=folder, check=True, timeout=900)
    seconds = json.loads(Path(folder, "seconds.json").read_text())
    return {label: [a / b for a, b in zip(*map(seconds.get, pair), strict=True)] for label, pair in PAIRS.items()}


def time_steps():
    """Alternate the algorithms on this rank's core, and write the seconds of their steps. Collective."""
    import numpy as np
    from mpi4py import MPI

    from hpcdist import DistributedOptimizer
    from hpcdist.sweep.timing import paired

    comm = MPI.COMM_WORLD
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[comm.rank]])
    matrix = np.ones((300, 300), np.float32)
    gradient = np.ones(1 << 18, np.float32)
    names = sorted({name for pair in PAIRS.values() for name in pair})
    optimizers = {
        name: DistributedOptimizer(comm, [gradient.copy() for _ in range(LAYERS)], "sgd", 0.1, algorithm=name)
        for name in names
    }

    def step(optimizer):
        for layer in reversed(range(LAYERS)):
            for _ in range(64):  # about as long as a layer of the sleeping model
                matrix @ matrix
            optimizer.ready(str(layer), gradient)
        optimizer.step()

    seconds = paired(comm, {name: partial(step, each) for name, each in optimizers.items()}, 1 + ROUNDS, fill=0)
    if comm.rank == 0:
        Path("seconds.json").write_text(json.dumps({name: steps[1:].tolist() for name, steps in seconds.items()}))


def main(out):
    table = []
    with tempfile.TemporaryDirectory(dir=".") as folder:
        Path(folder, "mine.py").write_text(programs(ROOT / "README.md")[0]["mine.py"])
        Path(folder, "serial.py").write_text(SERIAL)
        is_missed = False
        for label, ratios in over_the_plan(folder):
            is_missed |= max(ratios) > LIMIT
            figures = ", ".join(f"{ratio:.2f}" for ratio in ratios)
            table.append(["Sleeps", f"{COUNTS[0]} to {COUNTS[-1]}", "200", label, figures])
        for mbit in RATES:
            for label, ratios in over_no_overlap(folder, mbit).items():
                low, median, high = statistics.quantiles(ratios)
                is_missed |= mbit == RATES[0] and low > 1
                table.append(["Computes", "2", f"{mbit:,}", label, f"{median:.2f} ({low:.2f}-{high:.2f})"])
    write_report(out, "Explicit code in training", METHOD, ["Model", "Hosts", "Mbit/s", "Algorithm", "Ratio"], table)
    print(Path(out).read_text())
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(time_steps() if sys.argv[1] == "--rank" else main(sys.argv[1]))
