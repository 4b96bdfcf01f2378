"""Train under job.sbatch --restarts on 6 virtual hosts, strike seeded faults, and compare with an undisturbed run.

PYTHONPATH=tests python tests/hosts/slurm/host_trials.py --trials 30 --out results/restarts
"""

import argparse
import json
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import psutil
from soak.reports import heading, table
from support.waiting import eventually
from virtual_slurm import HPCDIST, Slurm, assert_nothing_is_left, hpcdist, up

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.tools.cluster import slurm as installed
from hpcdist.tools.cluster import state

SCRIPT = Path(__file__).parents[3] / "jobscripts" / "job.sbatch"
HOSTS = [f"n{number}" for number in range(1, 7)]
KINDS = "kill", "cut", "stop", "second fault during a restart", "second fault during a save"
# While the file `slow` exists, a step takes 0.2 s. The run thus lasts for as long as a trial needs it.
MODEL = """
import os, time
import numpy as np

class Softmax:
    def __init__(self):
        self.parameters = {"weights": np.zeros((64, 10))}

    def loss_and_gradients(self, weights, x, y):
        time.sleep(0.1 * os.path.exists("slow"))
        x = x.reshape(len(x), -1) * (np.random.random((len(x), 64)) < 0.9)
        p = np.exp(x @ weights["weights"])
        p /= p.sum(1, keepdims=True)
        return -np.log(p[np.arange(len(y)), y]).mean(), {"weights": x.T @ (p - np.eye(10)[y]) / len(y)}
"""
SETTINGS = "--model", "model.py:Softmax", "--reproducible", "--micro-batches", 12, "--batch", 48, "--epochs", 12
SAVING = "--checkpoint-every", 25, "--checkpoint-rate", "2KiB", "--checkpoint-writers", 6


@contextmanager
def six_hosts(name):
    up("--hosts", "6", "--rate", "1gbit", name=name)
    try:
        yield name
    finally:
        hpcdist("down", name=name)
    assert_nothing_is_left(name)


def set_slurm_timeout(slurm, seconds):
    """Change the time after which Slurm takes a silent host out of the job. Its own default is 300 s."""
    file = installed.configuration(state.load(slurm.name))
    lines = [line for line in file.read_text().splitlines() if not line.startswith("SlurmdTimeout")]
    file.write_text("\n".join([*lines, f"SlurmdTimeout={seconds}", ""]))
    slurm.exec("scontrol", "reconfigure")


def final_state(out):
    return {name: each.tobytes() for name, each in read(inspect(committed(out / "checkpoints")[-1])).items()}


def undisturbed(folder):
    (folder / "model.py").write_text(MODEL)
    subprocess.run([*HPCDIST, "train", *map(str, SETTINGS)], cwd=folder, check=True, stdout=subprocess.DEVNULL)
    return final_state(folder / "run")


def submit(slurm, *flags, command, env=None):
    """Submit a job that restarts `command`, with one rank per host."""
    shape = "--no-kill", "--ntasks-per-node=1", "--cpus-per-task=1"
    return slurm.submit(SCRIPT, *shape, *flags, arguments=["--restarts", *command], env=env)


class Job:
    """A job of the script, in the folder of `slurm`."""

    def __init__(self, slurm, *arguments, program=("hpcdist", "train"), nodes=6, **variables):
        self.slurm, self.out, self.harmed = slurm, slurm.folder / "out", set()
        (slurm.folder / "model.py").write_text(MODEL)
        (slurm.folder / "slow").touch()
        variables = {name: str(value) for name, value in {"OUT": self.out, **variables}.items()}
        self.id = submit(slurm, f"--nodes={nodes}", command=[*program, *arguments], env=variables)

    def wait(self, condition, seconds=150):
        eventually(condition, seconds, lambda: f"{self.attempts()}\n{self.slurm.story(self.id)}")

    def attempts(self):
        file = self.out / "attempts.json"
        return json.loads(file.read_text())["attempts"] if file.exists() else []

    def steps(self):
        file = self.out / "log.csv"
        return file.read_text().count("\n") - 1 if file.exists() else 0

    def processes(self):
        """Return the job's processes, apart from its batch script."""
        found = psutil.process_iter(["cwd", "cmdline", "environ"])
        return [each for each in found if each.info["cwd"] == str(self.slurm.folder) and each.info["cmdline"]]

    def ranks(self, attempt):
        """Return the processes of an attempt's ranks, by host."""
        variables = ((each, each.info["environ"] or {}) for each in self.processes())
        return {
            found["SLURMD_NODENAME"]: each
            for each, found in variables
            if "RANK" in found and found.get("HPCDIST_ATTEMPT") == str(attempt)
        }

    def wait_for_steps(self, attempt, count=3):
        """Wait until an attempt, or a later one, has made some steps."""
        self.wait(lambda: len(self.attempts()) > attempt)
        began = self.attempts()[attempt]["began"]
        self.wait(lambda: (self.out / "config.toml").exists() and (self.out / "config.toml").stat().st_mtime > began)
        time.sleep(0.2)  # the log is cut back to the checkpoint right after the settings are written
        goal = self.steps() + count
        self.wait(lambda: self.steps() >= goal)

    def strike(self, how, host):
        """Harm a host or its rank, and return the time."""
        began = time.time()
        if how == "stop":
            self.ranks(len(self.attempts()) - 1)[host].send_signal(signal.SIGSTOP)
        else:
            self.slurm.cluster(how, host)
            self.harmed.add(host)
        return began

    def heal(self):
        while self.harmed:
            self.slurm.cluster("heal", self.harmed.pop())

    def finish(self):
        """Let the run complete, and check that no process remains, not even on a host that is still cut off."""
        (self.slurm.folder / "slow").unlink()
        self.wait(lambda: self.attempts()[-1]["cause"] == "completed")
        self.wait(lambda: not self.processes())
        self.heal()
        assert self.slurm.wait_for(self.id, "COMPLETED", "FAILED", "NODE_FAIL", seconds=150) == "COMPLETED"


def trial(slurm, seed, wanted, host_timeout=10):
    """Run one trial, and return its row of the report."""
    luck, kind = random.Random(seed), KINDS[seed % len(KINDS)]
    spares, regrows = [(1, False), (0, True), (0, False)][seed // len(KINDS) % 3]
    set_slurm_timeout(slurm, 300 if regrows or luck.random() < 0.5 else 10)
    saving = SAVING if kind.endswith("save") else ()
    job = Job(slurm, *SETTINGS, *saving, SPARES=spares, HOST_TIMEOUT=host_timeout)
    job.wait_for_steps(0, luck.randrange(11, 30))

    def strike(how):
        victim = luck.choice([host for host in job.attempts()[-1]["hosts"][1:] if host not in job.harmed])
        return f"{how} {victim}", job.strike(how, victim)

    faults = [strike(kind if kind in KINDS[:3] else luck.choice(KINDS[:3]))]
    if kind.endswith("restart"):
        job.wait(lambda: len(job.attempts()) > 1)
        time.sleep(luck.uniform(0, 3))
        faults.append(strike(luck.choice(KINDS[:2])))
    elif kind.endswith("save"):
        job.wait_for_steps(1)
        before = {*(job.out / "checkpoints").glob("*.tmp*")}
        job.wait(lambda: {*(job.out / "checkpoints").glob("*.tmp*")} - before)
        faults.append(strike(luck.choice(KINDS[:3])))
    job.wait_for_steps(len(faults))
    if regrows and job.harmed:
        job.heal()
        is_left_out = len({fault.split()[1] for fault, _ in faults}) < len(faults)  # one host has failed twice
        job.wait(lambda: job.attempts()[-1]["ranks"] == 6 - is_left_out)
    job.finish()

    attempts = job.attempts()
    assert final_state(job.out) == wanted
    assert (job.out / "summary.json").exists()
    starts = [each["began"] + each["start_up"] for each in attempts if each["start_up"]]
    return {
        "seed": seed,
        "kind": kind,
        "faults": [fault for fault, _ in faults],
        "ranks": [each["ranks"] for each in attempts],
        "causes": [each["cause"] for each in attempts],
        "steps lost": [each["steps_lost"] for each in attempts if each["steps_lost"] is not None],
        "recovery": round(min(start for start in starts if start > faults[-1][1]) - faults[-1][1], 1),
    }


def report(rows):
    deaths = [row["recovery"] for row in rows if not row["faults"][-1].startswith("stop")]
    lists = "faults", "ranks", "steps lost"
    cells = [
        (row["seed"], row["kind"], *(", ".join(map(str, row[name])) for name in lists), f"{row['recovery']} s")
        for row in rows
    ]
    lines = [
        *heading("Training through the loss of hosts", f"make host-trials TRIALS={len(rows)}"),
        "The jobs ran on 6 virtual hosts under Slurm, with the defaults of `job.sbatch --restarts`.",
        "Every run below completed, left no process behind, and has the bits of an undisturbed run on one rank.",
        "Recovery is the time from the last fault until the next attempt begins its first step. After a host was",
        f"killed or cut off, its median is {statistics.median(deaths):.1f} s and its maximum {max(deaths):.1f} s.",
        "",
        *table(("Seed", "Kind", "Faults", "Ranks of each attempt", "Steps repeated", "Recovery"), cells),
    ]
    return "\n".join(lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=30)
    parser.add_argument("--first", type=int, default=0, help="The first seed.")
    parser.add_argument("--out", type=Path, required=True, help="The folder for the report.")
    options, rows = parser.parse_args(), []
    with tempfile.TemporaryDirectory() as temporary, six_hosts(f"trials-{options.first}") as name:
        wanted = undisturbed(Path(temporary))
        for seed in range(options.first, options.first + options.trials):
            (folder := Path(temporary, str(seed))).mkdir()
            rows.append(trial(Slurm(name, folder), seed, wanted))
            print(json.dumps(rows[-1]), flush=True)
    options.out.mkdir(parents=True, exist_ok=True)
    (options.out / "hosts.md").write_text(report(rows))


if __name__ == "__main__":
    sys.exit(main())
