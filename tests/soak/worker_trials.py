"""Delay, pause and kill workers of asynchronous training runs at seeded random times, then replay each run.

    PYTHONPATH=tests python -m soak.worker_trials --runs 62 --out results/asynchrony

Each run uses one preset and real processes, five of which are killed with SIGKILL. Stragglers never time out, so an
undetected failure shows up as a hang. The surviving ranks must complete the run, and replaying its log on fewer ranks
must give bitwise identical results. The exit code is 1 if any run failed.
"""

import argparse
import json
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil

from hpcdist.faults.injection.command import launch_command
from hpcdist.faults.injection.injector import ranks_of
from hpcdist.train.asynchrony.presets import PRESETS
from soak.reports import heading, table

TRAIN = [sys.executable, "-m", "hpcdist", "train"]
LIMIT = 240  # time limit per run, in seconds
WORKERS, KILLS, STOPS = 6, 5, 3  # per run: non-server ranks, kills, pauses


def trained(folder, ranks, kills, *options, stops=()):
    """Run training with injected faults. Return (exit code, output, number of ranks killed during the run).

    Args:
        folder: Output directory.
        ranks: World size.
        kills: Maps a rank to the length of the decision log, in lines, at which it is killed.
        options: Arguments for `hpcdist train`.
        stops: Pauses, each as (log length in lines, rank, duration in seconds).
    """
    argv, where = launch_command(ranks, [*TRAIN, "--out", str(folder), *options])
    log, killed, end = folder / "decisions.jsonl", 0, time.monotonic() + LIMIT
    with subprocess.Popen(argv, env=where, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        processes = {}
        for lines, rank, seconds in sorted([*stops, *((lines, rank, 0) for rank, lines in kills.items())]):
            while job.poll() is None and time.monotonic() < end and _lines(log) < lines:
                time.sleep(0.002 if processes else 0.01)
            with suppress(KeyError, psutil.Error):  # the rank has already exited
                processes = processes or ranks_of(job.pid)
                killed += _hit(processes[rank], seconds)
        try:
            said, _ = job.communicate(timeout=end - time.monotonic())
        except subprocess.TimeoutExpired:
            job.terminate()
            said = f"timed out after {LIMIT} s"
    return job.returncode, said, killed


def _lines(log):
    return log.read_text().count("\n") if log.exists() else 0


def _hit(process, seconds):
    """Pause the process for `seconds`, or kill it if `seconds` is 0. Return whether it was killed."""
    process.send_signal(signal.SIGSTOP if seconds else signal.SIGKILL)
    if seconds:
        time.sleep(seconds)
        process.resume()
    return not seconds


def trial(folder, seed):
    """Run and replay one trial. Return (preset, number of killed ranks, error message or "")."""
    draw, preset = random.Random(seed), [*PRESETS][seed % len(PRESETS)]
    servers, spares, codec = draw.choice([1, 1, 2]), draw.randrange(3), draw.choice([[], [], ["--codec=levels:4"]])
    others = range(servers, servers + WORKERS)
    kills = {rank: draw.randrange(1, 100) for rank in draw.sample(others, KILLS)}
    stops = [(draw.randrange(1, 100), draw.choice(others), draw.choice([0.003, 0.03, 0.1])) for _ in range(STOPS)]
    options = [f"--preset={preset}", "--rules=patience=1e6", "--epochs=6", f"--{servers=}", f"--{spares=}", *codec]
    _, said, killed = trained(folder / "run", others.stop, kills, *options, stops=stops)
    about = f"seed {seed}, {' '.join(options)}, killed {kills}"
    if "complete after" not in said:
        return preset, killed, f"{about}:\n{said}"
    logs = [folder / name / "decisions.jsonl" for name in ("run", "again")]
    _, said, _ = trained(folder / "again", servers + 1, {}, "--replay", str(logs[0]))
    ends = [json.loads(log.read_text().splitlines()[-1]).get("digest") for log in logs]
    return preset, killed, "" if ends[0] and ends[0] == ends[1] else f"{about}: digests {ends}\n{said}"


def main():
    """Run all trials and write the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=62)
    parser.add_argument("--seed", type=int, default=1, help="seed of the first trial")
    parser.add_argument("--out", type=Path, required=True, help="output directory for the report")
    asked, runs, kills, wrong = parser.parse_args(), Counter(), Counter(), []
    asked.out.mkdir(parents=True, exist_ok=True)
    for seed in range(asked.seed, asked.seed + asked.runs):
        with tempfile.TemporaryDirectory(prefix="hpcdist-trial-") as folder:
            preset, killed, why = trial(Path(folder), seed)
        print(why or f"seed {seed}, {preset}: {killed} killed, replay identical", flush=True)
        runs[preset], kills[preset], wrong = runs[preset] + 1, kills[preset] + killed, wrong + [why] * bool(why)
        right = f"{runs.total() - len(wrong)} of {runs.total()} runs with {kills.total()} kills"
        lines = [
            *heading("Asynchronous training: worker failures and replay", f"make worker-trials SEED={asked.seed}"),
            *table(("preset", "runs", "ranks killed"), ((name, runs[name], kills[name]) for name in PRESETS)),
            f"{right} completed and replayed bit for bit.",
        ]
        (asked.out / "trials.md").write_text("\n".join([*lines, *(f"\nWRONG: {each}" for each in wrong)]) + "\n")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
