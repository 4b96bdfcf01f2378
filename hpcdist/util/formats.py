"""Refuse files that a newer hpcdist release wrote, by checking the format version stored in them."""

from __future__ import annotations


class NewerFormatError(ValueError):
    """A file was written by a newer hpcdist release.

    The file is not damaged, so readers must not skip it or rename it as they would a corrupt file.
    """


def refuse_newer(found: object, supported: int, what: str) -> None:
    """Raise `NewerFormatError` if a file's format version `found` is above `supported`.

    Args:
        found: The format version stored in the file. The caller must handle a missing or non-integer value.
        supported: The highest format that this release reads.
        what: The file's name or type, for the error message.
    """
    if isinstance(found, int) and found > supported:
        raise NewerFormatError(
            f"{what} has format {found}, from a newer hpcdist; this one reads formats up to {supported}. "
            "Upgrade hpcdist to open it"
        )
