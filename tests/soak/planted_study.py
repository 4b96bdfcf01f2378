"""Check a training study against planted times, on the 6 virtual hosts of `make planted-study`."""

import csv
import multiprocessing
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from hpcdist.util.sampling import Spread

RATE = 50e6 / 8  # bytes/s
HPCDIST = sys.executable, "-m", "hpcdist"


def study(algorithms, parameters, seconds):
    """Return the step times by (ranks, algorithm)."""
    with tempfile.TemporaryDirectory(dir=".") as folder:
        launch = f"cluster run --name study -n 6 -- env PARAMETERS={parameters} COMPUTE_SECONDS={seconds} LAYERS=1"
        train = f"train --data teacher --model jobscripts/synthetic_model.py:make --algorithm {algorithms} --study"
        subprocess.run([*HPCDIST, *launch.split(), *HPCDIST, *train.split(), folder], check=True)
        rows = csv.DictReader(Path(folder, "training.csv").read_text().splitlines())
    keys = "step_s", "step_s_low", "step_s_high", "rounds"
    return {(int(row["ranks"]), row["algorithm"]): Spread(*(float(row[key]) for key in keys)) for row in rows}


def disturb(seed):
    generator = random.Random(seed)
    while True:
        end = time.monotonic() + generator.uniform(0.2, 4)
        while time.monotonic() < end:
            pass
        time.sleep(generator.uniform(0.2, 4))


def ties(steps):
    pairs = [
        (steps[ranks, name], steps[ranks, f"{name}#2"])
        for ranks, name in steps
        if ranks > 1 and (ranks, f"{name}#2") in steps
    ]
    count = sum(not (one.beats(other) or other.beats(one)) for one, other in pairs)
    print(f"two copies tie in {count} of {len(pairs)} cells")
    return count >= 0.9 * len(pairs)


def main():
    parameters = 1 << 18
    steps = study("ring,ring,halving_doubling", parameters, 0.1)
    checks = [ties(steps), *(steps[ranks, "ring"].beats(steps[ranks, "halving_doubling"]) for ranks in (3, 6))]
    for ranks in range(2, 7):
        ratio = steps[ranks, "ring"].median / (steps[1, "ring"].median + 8 * parameters * (1 - 1 / ranks) / RATE)
        print(f"{ranks} hosts: the ring takes {ratio:.3f} of the planted time")
        checks.append(abs(ratio - 1) <= 0.15)
    for seed in range(3):
        multiprocessing.Process(target=disturb, args=(seed,), daemon=True).start()
    checks.append(ties(study("ring,ring,binary_blocks,binary_blocks", 1 << 14, 0.01)))  # short steps feel the load
    return 0 if all(checks) else 1


if __name__ == "__main__":
    sys.exit(main())
