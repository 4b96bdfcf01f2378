"""Exception types that callers may want to catch. Other invalid arguments raise `ValueError` or `TypeError`."""

from __future__ import annotations

TOO_FEW_HOSTS = 75  # exit code; EX_TEMPFAIL, because another allocation may do better
STOPPED = 85  # exit code that tells job scripts that the run saved a checkpoint and should be restarted
HUNG = 70  # exit code of a job that the watchdog has ended
FATAL = "hpcdist: error: "  # begins a line that fully explains an abort


class ScheduleError(ValueError):
    """A schedule is malformed or does not compute its collective. The message identifies the offending step."""


class GraphError(ValueError):
    """A computation graph (`hpcdist.Graph`) is invalid and cannot run. The message names the graph nodes involved."""


class SettingError(ValueError):
    """A flag's value cannot be used. Internal: `hpcdist train` exits with code 2 if all ranks raise it alike."""


class AgreedError(RuntimeError):
    """An error raised identically on every rank of a communicator. The message names the ranks that failed.

    Attributes:
        problems: The message of each rank that took part, or None where it succeeded. Empty if the error does not come
            from single ranks.
    """

    problems: tuple[str | None, ...] = ()


class ArgumentError(AgreedError, ValueError):
    """Some ranks passed an invalid argument, or the ranks' arguments do not match. Raised on every rank."""


class NotCudaAwareError(ArgumentError):
    """Explicit code would pass GPU memory to an MPI that crashes on it. Internal: it ends a job without a traceback."""


class AgreedSettingError(ArgumentError, SettingError):
    """A `SettingError` that is raised on every rank."""


class DivergedError(AgreedError):
    """Training has diverged: the state or the gradients are not finite. No rank has failed in any other way."""


class StorageError(AgreedError):
    """Reading or writing a file has failed, for example on a full disk. No rank has failed in any other way.

    Attributes:
        errno: The system's error number on the lowest rank that has one, such as `errno.ENOSPC`, or None.
    """

    errno: int | None = None


class WaitStoppedError(AgreedError):
    """A stop request has ended a wait. Internal: the commands turn it into the exit code `STOPPED`."""


class FunctionError(RuntimeError):
    """A user's all-reduce function has raised an exception on this rank. Internal: it ends a job with one line."""


class LaunchError(RuntimeError):
    """The processes were started by a launcher that does not match the loaded MPI library."""


class HostError(RuntimeError):
    """A function failed on one of the worker hosts that a single-controller client program drives.

    The message identifies the client's call and where it failed.
    """
