"""Run commands in this process or in a new one, and return their output."""

import os
import subprocess
import sys

from click.testing import CliRunner


def cli_output(command, *arguments, code=0):
    """Invoke a Click command, check its exit code and return its output."""
    result = CliRunner().invoke(command, [*map(str, arguments)])
    assert result.exit_code == code, (result.output, result.exception)
    return result.output


def python_output(program):
    """Run Python source in a new process, check that it succeeds and return its standard output."""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_in(folder, *command, **variables):
    """Run a command in `folder` with `variables` added to its environment, and return (exit code, output)."""
    done = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=100,
        check=False,
    )
    return done.returncode, done.stdout
