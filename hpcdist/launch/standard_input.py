"""How `hpcdist run` passes its standard input to rank 0.

mpirun's own forwarding has two problems. It reads all input whether or not a rank wants it, so inside
`while read line; do hpcdist run ...; done < list` it swallows the rest of the list. And Open MPI 5 does not pass on the
end of the input, so a rank that reads to the end hangs. Rank 0 therefore opens a redirected file or pipe itself.
"""

from __future__ import annotations

import os
import select
import stat
from collections.abc import Sequence

import click

from hpcdist.util.launcher_variables import RANK_IN_SHELL

STDIN = "/proc/self/fd/0"
REDIRECT_RANK_0 = f'if [ "{RANK_IN_SHELL}" = 0 ]; then exec < "$0"; fi; exec "$@"'


def can_reopen() -> bool:
    """Return whether the standard input is a pipe or an unread file that another process can open through /proc."""
    if not os.access(STDIN, os.R_OK):
        return False
    if stat.S_ISREG(os.fstat(0).st_mode):
        return os.lseek(0, 0, os.SEEK_CUR) == 0
    return os.readlink(STDIN).startswith("pipe:")


def is_redirected_here() -> bool:
    """Return whether standard input was redirected for `hpcdist run` itself, not for a shell loop around it.

    Input is taken to belong to a loop if it is a partly read file, or a pipe that the parent process shares.

    Raises:
        click.UsageError: If a shared pipe has data waiting, because a wrapper such as `timeout` also shares its pipe.
    """
    if not can_reopen():
        return False
    if stat.S_ISREG(os.fstat(0).st_mode) or not _parent_may_share():
        return True
    poller = select.poll()
    poller.register(0, select.POLLIN)
    if any(events & select.POLLIN for _, events in poller.poll(0)):
        raise click.UsageError(
            "the standard input is a pipe with data that the calling process may be reading too. Give --stdin to pass "
            "it to rank 0, or --no-stdin to leave it to the caller, as in a `while read` loop"
        )
    return False


def reading_on_rank_0(command: Sequence[str]) -> list[str]:
    """Return `command` wrapped so that rank 0 reads this process's standard input while this process lives."""
    kept = os.dup(0)
    os.set_inheritable(kept, True)
    return ["/bin/sh", "-c", REDIRECT_RANK_0, f"/proc/{os.getpid()}/fd/{kept}", *command]


def _parent_may_share() -> bool:
    try:
        return os.path.samestat(os.fstat(0), os.stat(f"/proc/{os.getppid()}/fd/0"))
    except OSError:
        return True
