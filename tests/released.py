"""The releases whose programs and files must keep working."""

import subprocess
from pathlib import Path

import pytest

RELEASES = Path(__file__).parent / "compat" / "releases"
FIRST, SECOND = BOTH = ("ccea8a9", "89905e5")


def lines(release, name):
    return (RELEASES / release / name).read_text().splitlines()


def found(pattern):
    """Return (release, relative path) for the fixtures of both releases that match a glob pattern."""
    return [
        (release, path.relative_to(RELEASES / release).as_posix())
        for release in BOTH
        for path in sorted((RELEASES / release).glob(pattern))
    ]


def check_out(release, folder):
    """Write the release's tree from git history into `folder`; skip the test in a copy without that history."""
    done = subprocess.run(["git", "archive", release], cwd=RELEASES.parents[2], capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"the commit {release} is not in this checkout")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=done.stdout, check=True)
    return folder
