"""One training run on two hosts, whose data, cache and output are all on the distributed file system."""

import json
import tempfile
from pathlib import Path

import matplotlib
import numpy as np
import xxhash

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.data.dataset import store
from hpcdist.train.output import log

STEPS = 16
TRAIN = (
    "train --data data.h5 --batch 16 --learning-rate 0.001 --lr-schedule constant --algorithm ring --threads 1 "
    "--checkpoint-every 2 --checkpoint-writers 2 --keep 2 --eval-every 4 --validation 0.125 --resume auto"
)


def write_data(storage):
    x = np.random.default_rng(0).standard_normal((1024, 2000), np.float32)
    y = x[:, :4].argmax(axis=1)
    store(storage.seen_from("n1") / "data.h5", train=(x, y), test=(x[:64] / 2, y[:64]), classes=4)


def digests(folder):
    """Verify the checkpoints in a folder, and return the digests of their arrays."""
    return {
        path.name: {name: xxhash.xxh64_hexdigest(array.tobytes()) for name, array in read(inspect(path)).items()}
        for path in committed(folder)
    }


class Training:
    """A launch of the run. See paused_training.py for `pause`."""

    def __init__(self, storage, out, options="", steps=STEPS, pause="never", hosts=("n1", "n2"), **variables):
        self._storage = storage
        self._signals = Path(tempfile.mkdtemp(dir=storage.local))
        self._ranks = len(hosts)
        self.out = storage.seen_from(hosts[0]) / out
        program = Path(__file__).with_name("paused_training.py")
        self.job = storage.launch(
            f"python '{program}' {self._signals} {pause} {TRAIN} --steps {steps} --out {out} {options}",
            hosts,
            XDG_CACHE_HOME=storage.mount_point / "cache",
            MPLCONFIGDIR=matplotlib.get_cachedir(),  # a new font cache takes seconds
            **variables,
        )

    def wait_until_paused(self):
        """Return the call stack of the paused access, innermost first."""
        paused = self._signals / "paused"
        self.job.wait_for(paused.exists)
        return json.loads(paused.read_text())

    def release(self):
        (self._signals / "continue").touch()

    def release_without_servers(self):
        """Kill the servers during the pause, so that the paused access begins in the outage."""
        self.wait_until_paused()
        for client in self._storage.clients:  # as if the data were larger than the page cache
            self._storage.shell(client, f"dd if={self._storage.mount_point}/data.h5 iflag=nocache count=0")
        self._storage.kill_servers()
        self.release()

    def accesses(self):
        """Wait for the end, and return each rank's number of accesses by phase."""
        self.job.finish()
        return [json.loads((self._signals / f"accesses-{rank}.json").read_text()) for rank in range(self._ranks)]

    def result(self, client=None):
        """Wait for the end, and return what a fault must leave unchanged, as `client` or rank 0's host sees it."""
        self.job.finish()
        out = self._storage.seen_from(client) / self.out.name if client else self.out
        summary = json.loads((out / "summary.json").read_text())
        return {
            "checkpoints": digests(out / "checkpoints"),
            "best": digests(out / "best"),
            "log": [(row.step, row.loss, row.scores) for row in log.read(out / "log.csv", STEPS)],
            "summary": (summary["steps"], summary["test_loss"]),
            "drafts": [path.name for path in out.glob("*/step-*.*")],
        }
