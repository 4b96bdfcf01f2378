"""The check of format numbers that all readers of stored files share."""

from __future__ import annotations


class NewerFormatError(ValueError):
    """A file was written by a later release. It is not damaged, so readers must not skip it or set it aside."""


def refuse_newer(found: object, supported: int, what: str) -> None:
    """Raise `NewerFormatError` if the format number `found` is above `supported`.

    Args:
        found: The format number in the file. Any other problem with it is left to the caller.
        supported: The highest format that this release reads.
        what: The file or its kind, for the message.
    """
    if isinstance(found, int) and found > supported:
        raise NewerFormatError(
            f"{what} has format {found}, from a newer hpcdist; this one reads formats up to {supported}. "
            "Upgrade hpcdist to open it"
        )
