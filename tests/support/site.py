"""Run the job scripts with stand-ins for Slurm."""

import os
import subprocess
import sys
from pathlib import Path

SCRIPTS = Path(__file__).parents[2] / "jobscripts"
BIN = Path(sys.executable).parent


class Site:
    """A folder with a launcher that starts one rank, and an scontrol that notes its arguments."""

    def __init__(self, folder, has_hpcdist):
        self.folder = folder
        self.tool("scontrol", '[ "$1" = requeue ] && echo "$@" >> requeued')
        self.tool("enter", f'echo a banner; PATH={BIN}:$PATH exec "$@"')
        path = f"{folder}:{BIN}:/usr/bin:/bin" if has_hpcdist else f"{folder}:/usr/bin:/bin"
        self.variables = os.environ | {"PATH": path, "SLURM_JOB_ID": "7", "LAUNCH": "enter"}

    def tool(self, name, text):
        (self.folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (self.folder / name).chmod(0o755)

    def start(self, *command, script="job.sbatch", **variables):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        argv = ["bash", SCRIPTS / script, *command]
        return subprocess.Popen(argv, cwd=self.folder, env=self.variables | variables, text=True, **streams)

    def run(self, *command, **options):
        job = self.start(*command, **options)
        self.log = job.communicate()[0]
        return job.returncode

    @property
    def requeues(self):
        path = self.folder / "requeued"
        return path.read_text().splitlines() if path.exists() else []
