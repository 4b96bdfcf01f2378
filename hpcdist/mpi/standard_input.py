"""Decide whether `hpcdist run` passes its standard input to rank 0.

mpirun reads all of its input, whether or not a rank wants it. That is right for `hpcdist run -- program < file`, but
inside `while read line; do hpcdist run ...; done < list` it would swallow the rest of the list.
"""

from __future__ import annotations

import logging
import os
import select
import stat

logger = logging.getLogger(__name__)


def take_if_meant_for_ranks() -> bool:
    """Return whether the standard input was redirected for this command rather than for a loop around it.

    A file qualifies if nothing has been read from it. It is then reopened, so that the caller's position stays where it
    is. A pipe qualifies if the parent process does not read from it too. Terminals never qualify.
    """
    try:
        own = os.fstat(0)
    except OSError:
        return False
    if stat.S_ISREG(own.st_mode):
        unread = own.st_size > 0 and os.lseek(0, 0, os.SEEK_CUR) == 0
        if unread:
            _reopen()
        return unread
    if not stat.S_ISFIFO(own.st_mode):
        return False
    poller = select.poll()
    poller.register(0, select.POLLIN)
    events = dict(poller.poll(0)).get(0, 0)
    if not _parent_may_share(own):
        return events != select.POLLHUP  # Open MPI 5 never tells rank 0 that an empty input has ended
    if events & select.POLLIN:
        logger.warning(
            "hpcdist run: the standard input is a pipe that the calling process may be reading too, so rank 0 does not "
            "get it; give --stdin to pass it on, or --no-stdin to silence this warning"
        )
    return False


def _reopen() -> None:
    try:
        private = os.open("/proc/self/fd/0", os.O_RDONLY)
    except OSError:  # another user opened the file; rank 0 reads the inherited descriptor instead
        return
    os.dup2(private, 0)
    os.close(private)


def _parent_may_share(own: os.stat_result) -> bool:
    try:
        return os.path.samestat(own, os.stat(f"/proc/{os.getppid()}/fd/0"))
    except OSError:
        return True
