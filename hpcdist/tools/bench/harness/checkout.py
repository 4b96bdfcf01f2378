"""Identify the git commit of the hpcdist code that a report measures."""

from __future__ import annotations

import subprocess
from pathlib import Path

from hpcdist._version import __version__
from hpcdist.tools.bench.harness.processes import output_tail

ROOT = Path(__file__).parents[4]  # the directory that contains the package


def git(*arguments: str, root: Path = ROOT) -> bytes:
    """Run git in `root` and return its output.

    Raises:
        OSError: If git is not installed or fails.
    """
    done = subprocess.run(["git", "--no-optional-locks", *arguments], cwd=root, capture_output=True, check=False)
    if done.returncode:
        raise OSError(output_tail(done.stderr.decode(errors="replace")))
    return done.stdout


def code_version(root: Path = ROOT) -> str:
    """Return the version and commit of the package in `root`, such as "hpcdist 0.4.0 at 1a2b3c4".

    Uncommitted changes to hpcdist/ or kernels/ are noted. Outside a git checkout of hpcdist, there is only the version.
    """
    version = f"hpcdist {__version__}"
    if not (root / ".git").exists():  # git would find any repository around a virtual environment
        return version
    try:
        git("ls-files", "--error-unmatch", "hpcdist/_version.py", root=root)
        commit = git("rev-parse", "--short", "HEAD", root=root).decode().strip()
        changed = git("status", "--porcelain", "--", "hpcdist", "kernels", root=root)
    except OSError:
        return version
    return f"{version} at {commit}{' with uncommitted changes' if changed else ''}"
