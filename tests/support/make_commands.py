"""Find the pytest commands of make targets, by running their rules with programs that only record their arguments."""

import argparse
import os
import re
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
# Make's shell. It drops all other recipes, so nothing is installed or removed.
SHELL = """#!/bin/sh
case "$2" in *"make --no-print-directory"* | *"pytest -q"*) exec /bin/sh "$@" ;; esac
"""
RECORDER = r"""#!/bin/sh
{ printf '%s\t' "$HPCDIST_TEST_MATRIX" "$0" "$@"; echo; } >> "$RECORDED_COMMANDS"
"""


@dataclass(frozen=True)
class PytestCommand:
    """What one pytest command selects."""

    environment: str  # the make variable that names it, such as TORCH
    ranks: int
    matrix: str
    with_mpi: bool
    marks: str
    keywords: str
    paths: list[str]
    ignored: list[str]


def ci_targets():
    """Return the targets that .ci/run makes, in any of its samples."""
    lines = re.findall(r"^ *timed ([^#\n]+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    return [word for line in lines for word in line.split() if not word.startswith("-")]


def pytest_commands(targets):
    """Return the pytest commands that making `targets` would run."""
    environments = re.findall(r"^(\w+) +\?= \.venv", (ROOT / "tests/make/environments.mk").read_text(), re.MULTILINE)
    with tempfile.TemporaryDirectory() as folder:
        _write_program(Path(folder, "shell"), SHELL)
        settings = [f"SHELL={folder}/shell", "WORKERS=1"]
        for name in ("VENV", *environments):
            settings.append(f"{name}={folder}/{name}")
            for program in ("python", "pytest", "hpcdist", "mpiexec"):
                _write_program(Path(folder, name, "bin", program), RECORDER)
        log = Path(folder, "commands")
        variables = {"PATH": os.environ["PATH"], "RECORDED_COMMANDS": str(log)}
        subprocess.run(["make", *settings, *targets], cwd=ROOT, env=variables, stdout=subprocess.DEVNULL, check=True)
        return [_parse(*line.split("\t")[:-1]) for line in log.read_text().splitlines()]


def _write_program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def _parse(matrix, program, *arguments):
    """Parse a recorded command. An unknown option is an error, because it might deselect tests."""
    words = [Path(program).name, *arguments]
    parser = argparse.ArgumentParser("a pytest command in tests/make")
    parser.add_argument("paths", nargs="*", default=["tests"])  # without a path, the mark `main` selects
    parser.add_argument("--ignore", action="append", default=[])
    for flag in ("-q", "--with-mpi"):
        parser.add_argument(flag, action="store_true")
    for option in ("-m", "-k", "-p", "--color", "--dist", "--durations", "--numprocesses"):
        parser.add_argument(option, default="")
    options = parser.parse_args(words[words.index("pytest") + 1 :])
    return PytestCommand(
        environment=Path(program).parents[1].name,
        ranks=int(words[words.index("-n") + 1]) if words[0] == "hpcdist" else 1,
        matrix=matrix,
        with_mpi=options.with_mpi,
        marks=options.m,
        keywords=options.k,
        paths=options.paths,
        ignored=options.ignore,
    )
