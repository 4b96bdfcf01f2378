"""How `hpcdist run` passes its standard input to rank 0.

mpirun's own forwarding has two problems. It reads all input whether or not a rank wants it, so inside
`while read line; do hpcdist run ...; done < list` it swallows the rest of the list. And Open MPI 5 does not pass on the
end of the input, so a rank that reads to the end hangs. Rank 0 therefore opens a redirected file or pipe itself.
"""

from __future__ import annotations

import fcntl
import logging
import os
import select
import stat
import termios
from collections.abc import Sequence

import click

from hpcdist.launch.torch_variables import shell
from hpcdist.util.launcher_variables import RANK_IN_SHELL

logger = logging.getLogger(__name__)

STDIN = "/proc/self/fd/0"
REDIRECT_RANK_0 = f'if [ "{RANK_IN_SHELL}" = 0 ]; then exec < "$0"; fi; exec "$@"'
# The input is open only for writing, as under nohup, so that a read fails instead of finding no data. Unlike /dev/null,
# Linux's clear_refs stays unreadable if the program opens it anew as /dev/stdin.
UNREADABLE_ON_RANK_0 = (
    f'if [ "{RANK_IN_SHELL}" = 0 ]; then if [ -w /proc/self/clear_refs ]; then exec 0> /proc/self/clear_refs; '
    'else exec 0> /dev/null; fi; fi; exec "$@"'
)


def can_reopen() -> bool:
    """Return whether the standard input is a pipe or an unread file that another process can open through /proc."""
    if not os.access(STDIN, os.R_OK):
        return False
    if stat.S_ISREG(os.fstat(0).st_mode):
        return os.lseek(0, 0, os.SEEK_CUR) == 0
    return os.readlink(STDIN).startswith("pipe:")


def with_default_input(command: Sequence[str]) -> Sequence[str]:
    """Return `command`, wrapped so that rank 0 reads the standard input if that was redirected for `hpcdist run`.

    A partly read file belongs to a shell loop around it. A pipe that the parent process shares may belong to a loop or
    to a wrapper such as `timeout`. These and all other inputs are left alone; see `without_input`.
    """
    if not can_reopen():
        return without_input(command, "start it as `cat | hpcdist run --stdin ...` to pass the input to rank 0")
    if stat.S_ISREG(os.fstat(0).st_mode) or not _parent_may_share():
        return reading_on_rank_0(command)
    return without_input(command, "give --stdin to pass the pipe to rank 0")


def without_input(command: Sequence[str], advice: str) -> Sequence[str]:
    """Return `command`, wrapped so that rank 0 fails to read its input if the standard input may hold data.

    Raises:
        click.UsageError: If the command begins with options for mpirun, and would find no data in a file or pipe.
    """
    if _is_empty():
        return command
    has_data = _events() and not os.isatty(0)
    if has_data or stat.S_ISFIFO(os.fstat(0).st_mode):
        _require_no_options(command)
    if has_data:
        logger.warning(
            "hpcdist run: the standard input is not passed on, so the program fails if it reads its input; %s, or give "
            "--no-stdin for an empty input",
            advice,
        )
    return command if command[0].startswith("-") else [*shell(), "-c", UNREADABLE_ON_RANK_0, "sh", *command]


def _require_no_options(command: Sequence[str]) -> None:
    """Refuse a command that begins with options for mpirun, because the program's position is then unknown."""
    if command[0].startswith("-"):
        raise click.UsageError(
            f"the standard input cannot be passed to a command that begins with mpirun's option {command[0]}; set that "
            "through the environment, let the program open a file, or give --no-stdin"
        )


def _is_empty() -> bool:
    """Return whether the standard input certainly has no more data."""
    try:
        status = os.fstat(0)
    except OSError:  # it is closed
        return True
    if stat.S_ISREG(status.st_mode):
        return os.lseek(0, 0, os.SEEK_CUR) >= status.st_size
    is_null = stat.S_ISCHR(status.st_mode) and status.st_rdev == os.stat(os.devnull).st_rdev
    return is_null or _has_ended()


def _has_ended() -> bool:
    """Return whether a pipe, socket or terminal is at its end, where it is readable but holds nothing."""
    try:
        return bool(_events()) and not any(fcntl.ioctl(0, termios.FIONREAD, bytes(4)))
    except OSError:  # another device
        return False


def _events() -> int:
    poller = select.poll()
    poller.register(0, select.POLLIN)
    return dict(poller.poll(0)).get(0, 0)


def reading_on_rank_0(command: Sequence[str]) -> list[str]:
    """Return `command` wrapped so that rank 0 reads this process's standard input while this process lives.

    Raises:
        click.UsageError: If the command begins with options for mpirun.
    """
    _require_no_options(command)
    kept = os.dup(0)
    os.set_inheritable(kept, True)
    return [*shell(), "-c", REDIRECT_RANK_0, f"/proc/{os.getpid()}/fd/{kept}", *command]


def _parent_may_share() -> bool:
    try:
        return os.path.samestat(os.fstat(0), os.stat(f"/proc/{os.getppid()}/fd/0"))
    except OSError:
        return True
