"""Run a benchmark as a command, or its rows with a planted fault."""

import json
import subprocess
import sys

HPCDIST = [sys.executable, "-m", "hpcdist"]


def sections(out, name, options, launcher=(), code=0, environment=None):
    """Run `hpcdist bench NAME`, check its exit code, and return the sections of its JSON file."""
    command = [*launcher, *HPCDIST, "bench", name, *options.split(), "--out", str(out)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert done.returncode == code, done.stdout + done.stderr
    assert done.stderr.count("wrote ") == 1
    return json.loads((out / f"{name}.json").read_text())["sections"]


def failure_of(launcher_options, fault, rows):
    """Return the output of a job that runs the statements `fault`, and must then fail in the expression `rows`."""
    program = f"{fault}\nfrom hpcdist.mpi.world import run_on_world\nrun_on_world(lambda comm: [*{rows}] and 0)"
    command = [*HPCDIST, "run", *launcher_options.split(), "--", sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    return done.stdout + done.stderr
