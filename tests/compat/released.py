"""The releases whose programs and files must keep working."""

from pathlib import Path

RELEASES = Path(__file__).with_name("releases")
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
