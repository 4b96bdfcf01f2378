"""Measure what HDF5 input costs at real sizes: an epoch's reads, a large import, and the hand-over of a batch."""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import h5py
import numpy as np

from soak.on_hosts import write_report

RANKS = 8
IMAGE = 3, 224, 224
BATCH = 64
ROUNDS = 5
LAYOUTS = {
    "gzip, default chunks": {"compression": "gzip", "compression_opts": 1},
    "resizable": {"maxshape": (None, *IMAGE)},
    "contiguous": {},
}
COUNTERS = """
import atexit, os, pathlib, time
import numpy as np

def counter(file, name):
    return int(pathlib.Path("/proc/self", file).read_text().split(name)[1].split()[0])
"""
MODEL = f"""{COUNTERS}
class Model:
    def __init__(self):
        self.parameters = {{"w": np.zeros(4)}}
        self.before = self.after = counter("io", "rchar:")
        self.times = []
        atexit.register(self.report)

    def loss_and_gradients(self, weights, x, y):
        x[:, :, ::8].max()  # touches every page
        self.times.append(time.process_time())
        self.after = counter("io", "rchar:")  # later, Matplotlib reads its fonts again and again
        return 1.0, {{"w": np.zeros(4)}}

    def report(self):
        seconds = np.median(np.diff(self.times or [0, 0]))
        np.save(f"used-{{os.getpid()}}", [self.after - self.before, seconds])
"""
IMPORT = f"""{COUNTERS}
import runpy
atexit.register(lambda: print(counter("io", "rchar:"), 1024 * counter("status", "VmHWM:")))
runpy.run_module("hpcdist", run_name="__main__")
"""
METHOD = (
    "`make bench-data`. The samples are 8-bit images of 3 x 224 x 224. Bytes are those of the processes' read calls, "
    "from the creation of the model to its last step; for the import, they include Python's modules and the check of "
    f"the new file. The last row is the median CPU time of the rank for a batch of {BATCH} from 2 workers, with a "
    f"whole step of `hpcdist train` on one side and a bare loop on the other. The two alternate in {ROUNDS} rounds."
)


def write_images(path, count, **options):
    """Write the images in bands of whole chunks, and return their size in bytes."""
    luck = np.random.default_rng(0)
    with h5py.File(path, "w") as file:
        x = file.create_dataset("train/x", (count, *IMAGE), np.uint8, **options)
        for where in x.iter_chunks() if x.chunks else ((slice(row, row + 1),) for row in range(count)):
            shape = [part.stop - part.start for part in where] + [*IMAGE[len(where) - 1 :]]
            x[where] = luck.integers(0, 4, shape, np.uint8)
        file["train/y"] = np.arange(count) * 2 // count
        file["test/x"] = np.ones((2, *IMAGE), np.uint8)
        file["test/y"] = [0, 1]
        return x.nbytes


def train(folder, options, ranks=1):
    """Return each rank's bytes read, and its CPU time per step."""
    out = tempfile.mkdtemp(dir=folder)
    command = f"hpcdist train --model model.py:Model --preprocess none --warmup 0 --batch {BATCH} --out {out} {options}"
    launcher = f"hpcdist run -n {ranks} -- " if ranks > 1 else ""
    subprocess.run((launcher + command).split(), cwd=folder, check=True, stdout=subprocess.DEVNULL)
    reports = [*folder.glob("used-*")]
    used = np.array([np.load(path) for path in reports])
    for path in reports:
        path.unlink()
    return used


def epoch_rows(folder):
    for number, (layout, options) in enumerate(LAYOUTS.items()):
        nbytes = write_images(folder / f"{number}.h5", 44 * BATCH, **options)
        train(folder, f"--data {number}.h5 --steps 1")
        read = train(folder, f"--data {number}.h5 --epochs 1", RANKS)[:, 0].sum()
        yield f"Bytes read in an epoch on {RANKS} ranks, over the samples': {layout}", read / nbytes, 1.2


def import_rows(folder):
    source = folder / "large.h5"
    nbytes = write_images(source, (5 << 30) // np.prod(IMAGE) + 1, **LAYOUTS["gzip, default chunks"])
    command = [sys.executable, "-c", IMPORT, "data", "import", source, "-o", folder / "imported.h5"]
    read, peak = map(int, subprocess.check_output(command, text=True).splitlines()[-1].split())
    (folder / "imported.h5").unlink()
    yield "Importing 5 GiB with gzip and default chunks: peak memory in GiB", peak / 2**30, 1
    yield "The same: passes over the source", (read - nbytes) / source.stat().st_size, 2


def loader_seconds(path):
    """Return the CPU time of this process for a batch of PyTorch's loader."""
    import torch

    class Images(torch.utils.data.Dataset):
        def __len__(self):
            return 44 * BATCH

        def __getitem__(self, index):
            with h5py.File(path) as file:
                return file["train/x"][index], file["train/y"][index]

    times = []
    for x, _ in torch.utils.data.DataLoader(
        Images(), BATCH, shuffle=True, num_workers=2, multiprocessing_context="fork"
    ):
        x.numpy()[:, :, ::8].max()
        times.append(time.process_time())
    return np.median(np.diff(times))


def worker_rows(folder):
    name = f"{len(LAYOUTS) - 1}.h5"
    options = f"--data {name} --epochs 1 --data-workers 2"
    ratios = [train(folder, options)[0, 1] / loader_seconds(folder / name) for _ in range(ROUNDS)]
    label = f"CPU time to receive a batch, over a `DataLoader`'s (range {min(ratios):.2f} to {max(ratios):.2f})"
    yield label, statistics.median(ratios), 1.2


def main(out):
    with tempfile.TemporaryDirectory(dir=".") as name:
        folder = Path(name).resolve()
        os.environ["XDG_CACHE_HOME"] = str(folder)
        (folder / "model.py").write_text(MODEL)
        rows = [*epoch_rows(folder), *import_rows(folder), *worker_rows(folder)]
    table = [[label, f"{figure:.2f}", f"{limit:g}"] for label, figure, limit in rows]
    write_report(out, "The costs of HDF5 input", METHOD, ["Quantity", "Measured", "Limit"], table)
    print(Path(out).read_text())
    return int(any(figure > limit for _, figure, limit in rows))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
