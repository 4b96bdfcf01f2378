"""Check that a training step with `mpi` is as fast as one with a plain blocking Allreduce."""

import csv
import sys
import tempfile
from pathlib import Path

from soak.on_hosts import hosts, hpcdist, libraries, write_report

MODEL = Path(__file__).parents[2] / "jobscripts" / "synthetic_model.py"
PLAIN = "from mpi4py import MPI\ndef allreduce(comm, buffer):\n    comm.Allreduce(MPI.IN_PLACE, buffer)\n"
GRADIENTS = {"32 KiB": (1 << 13, 1), "1 MiB": (1 << 18, 1), "4 x 512 KiB": (1 << 19, 4)}  # parameters and buckets
COUNTS = 2, 4, 6
LIMIT = 1.1
METHOD = (
    "`make mpi-baseline`. A study times `mpi`, and a function that calls `comm.Allreduce` in place, on lossless "
    "virtual hosts at 200 Mbit/s. The model computes for 10 ms. The table has the first step over the second; the "
    f"limit is {LIMIT}."
)


def ratios(place, library, parameters, buckets):
    with tempfile.TemporaryDirectory(dir=".") as folder:
        Path(folder, "plain.py").write_text(PLAIN)
        arguments = (
            f"train --study study --data teacher --model {MODEL}:make --ranks {','.join(map(str, COUNTS))} "
            f"--bucket-bytes {4 * parameters // buckets} --algorithm mpi,explicit:plain.py:allreduce"
        )
        model = {"PARAMETERS": parameters, "LAYERS": buckets, "COMPUTE_SECONDS": 0.01}
        hpcdist(place, library, max(COUNTS), arguments, folder, **model)
        rows = csv.DictReader(Path(folder, "study", "training.csv").read_text().splitlines())
    steps = {(int(row["ranks"]), row["algorithm"] == "mpi"): float(row["step_s"]) for row in rows}
    return [steps[ranks, True] / steps[ranks, False] for ranks in COUNTS]


def main(mpich, out):
    table = []
    worst = 0
    with hosts(max(COUNTS), 200) as place:
        for library in libraries(mpich):
            for name, shape in GRADIENTS.items():
                found = ratios(place, library, *shape)
                worst = max(worst, *found)
                table.append([library.name, name, *(f"{ratio:.2f}" for ratio in found)])
                print(*table[-1], sep=" | ", flush=True)
    header = ["Library", "Gradients", *(f"{ranks} hosts" for ranks in COUNTS)]
    write_report(out, "The baseline `mpi` against a plain Allreduce", METHOD, header, table)
    return int(worst > LIMIT)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
