"""Train under job.sbatch --restarts through seeded faults of storage and programs, on 3 hosts and a spare.

PYTHONPATH=tests python tests/hosts/slurm/cluster_trials.py --trials 30 --out results/restarts
"""

import argparse
import json
import random
import signal
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from host_trials import MODEL, SETTINGS, Job, final_state, undisturbed
from soak.reports import heading, table
from virtual_slurm import Slurm, assert_nothing_is_left, hpcdist, up

from hpcdist.checkpoint import committed

SHIM = Path(__file__).parents[2] / "builds" / "native" / "faulty_storage.c"
FAULTY = """
import socket, traceback

class Faulty(Softmax):
    def loss_and_gradients(self, weights, x, y):
        if os.path.exists(f"broken-{socket.gethostname()}"):
            raise RuntimeError("the device has fallen off the bus")
        time.sleep(10_000 * os.path.exists(f"stalled-{socket.gethostname()}"))
        if os.path.exists("late") and any("evaluat" in frame.name for frame in traceback.extract_stack()):
            open("evaluating", "w").close()
            time.sleep(1)
        return super().loss_and_gradients(weights, x, y)
"""
STORAGE_TIMEOUT = 10  # seconds; some faults last longer


def switch_on(job, name, seconds):
    (job.slurm.folder / name).touch()
    time.sleep(seconds)
    (job.slurm.folder / name).unlink()
    return f"{seconds} s"


# Each fault returns its description, and the hosts that the record must blame.


def paused_storage(job, luck):
    return switch_on(job, "pause", luck.randrange(13, 26)), []


def write_errors(job, luck):
    return switch_on(job, "write", luck.randrange(2, 16)), []


def full_disk(job, luck):
    return switch_on(job, "full", luck.randrange(2, 16)), []


def read_errors(job, luck):
    """Kill a rank, so that the next attempt has a checkpoint to read."""
    victim = luck.choice(job.attempts()[0]["hosts"])
    job.ranks(0)[victim].send_signal(signal.SIGKILL)
    return f"{switch_on(job, 'read', luck.randrange(12, 30))}, after a kill on {victim}", [victim]


def _harm(job, luck, how):
    victim = luck.choice(job.attempts()[0]["hosts"])
    (job.slurm.folder / f"{how}-{victim}").touch()
    job.wait_for_steps(1)
    return victim, [victim]


def failing_host(job, luck):
    return _harm(job, luck, "broken")


def stalled_rank(job, luck):
    return _harm(job, luck, "stalled")


def time_limit_during_evaluation(job, luck):
    (job.slurm.folder / "late").touch()
    job.wait((job.slurm.folder / "evaluating").exists)
    job.slurm.exec("scancel", "--batch", "--signal=USR1", job.id)
    job.wait(lambda: job.slurm.show(job.id)["Restarts"] == "1")
    (job.slurm.folder / "late").unlink()
    job.slurm.start_now(job.id)
    job.wait_for_steps(1)
    return f"at step {job.attempts()[0]['last_step']}", []


KINDS = paused_storage, read_errors, write_errors, full_disk, failing_host, stalled_rank, time_limit_during_evaluation


def trial(slurm, seed, wanted):
    """Run one trial on a cluster of 4 hosts, and return its row of the report."""
    luck, fault, folder = random.Random(seed), KINDS[seed % len(KINDS)], slurm.folder
    (folder / "faulty.py").write_text(MODEL + FAULTY)
    (shim := folder / "shim" / "shim.so").parent.mkdir()
    subprocess.run(["gcc", "-shared", "-fPIC", SHIM, "-o", shim], check=True)
    variables = {"LD_PRELOAD": shim, "FAULTY_FOLDER": folder / "out", "FAULTY_SWITCHES": folder}
    variables |= {"HPCDIST_STORAGE_TIMEOUT": STORAGE_TIMEOUT, "HPCDIST_TIMEOUT": 20 if fault is stalled_rank else 600}
    saving = "--checkpoint-every", 5, "--partner-every", 0, "--checkpoint-writers", luck.choice([1, 3])
    job = Job(slurm, *SETTINGS, "--model", "faulty.py:Faulty", *saving, nodes=4, **variables)
    job.wait_for_steps(0, luck.randrange(7, 15))
    job.wait(lambda: committed(job.out / "checkpoints"))
    saved = int(committed(job.out / "checkpoints")[-1].name.partition("-")[2])
    detail, culprits = fault(job, luck)
    job.finish()

    attempts = job.attempts()
    story = f"{attempts}\n{slurm.story(job.id)}"
    assert final_state(job.out) == wanted
    assert not [*(job.out / "checkpoints").glob("*.damaged-*")]
    assert all(each["first_step"] is None or each["first_step"] >= saved for each in attempts[1:]), story
    blamed = [host for each in attempts for host in each["failed_hosts"]]
    # After a kill, a peer's MPI_Abort may make Slurm end the step before the victim is known.
    assert blamed == culprits or (fault is read_errors and not blamed), story
    assert len(attempts) == 1 or fault is not paused_storage, story
    return seed, fault.__name__.replace("_", " "), detail, ", ".join(each["cause"] for each in attempts)


def trial_on_own_cluster(root, wanted, seed):
    name = f"faults-{seed}"
    (folder := root / str(seed)).mkdir()
    up("--hosts", "4", "--rate", "1gbit", name=name)
    try:
        row = trial(Slurm(name, folder), seed, wanted)
    except AssertionError as error:
        print(f"seed {seed} failed: {error}", flush=True)
        raise
    finally:
        hpcdist("down", name=name)
    assert_nothing_is_left(name)
    print(json.dumps(row), flush=True)
    return row


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=30)
    parser.add_argument("--first", type=int, default=0, help="The first seed.")
    parser.add_argument("--jobs", type=int, default=3, help="Trials that run at once.")
    parser.add_argument("--out", type=Path, required=True, help="The folder for the report.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary, ThreadPoolExecutor(options.jobs) as pool:
        run = partial(trial_on_own_cluster, Path(temporary), undisturbed(Path(temporary)))
        futures = [pool.submit(run, seed) for seed in range(options.first, options.first + options.trials)]
    rows = [future.result() for future in futures]
    lines = [
        *heading("Training through faults of storage and programs", f"make cluster-trials TRIALS={len(rows)}"),
        "The jobs ran `job.sbatch --restarts` on 3 virtual hosts and a spare. Storage faults were injected into libc,",
        f"and HPCDIST_STORAGE_TIMEOUT was {STORAGE_TIMEOUT} s. Every run has the bits of an undisturbed run. None",
        "renamed a checkpoint, went back behind one, or blamed a healthy host.",
        "",
        *table(("Seed", "Fault", "Detail", "End of each attempt"), rows),
    ]
    options.out.mkdir(parents=True, exist_ok=True)
    (options.out / "faults.md").write_text("\n".join(lines))


if __name__ == "__main__":
    main()
