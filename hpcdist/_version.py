"""hpcdist's version, and the oldest versions of the packages that computing centres provide."""

import sys
from functools import cache
from importlib import import_module
from types import TracebackType

__version__ = "0.12.0.dev0"

# pip's bounds do not cover a package that a module puts on PYTHONPATH, or one that is optional.
OLDEST = {"numpy": "1.26", "mpi4py": "4.0", "h5py": "3.11", "cupy": "13.0", "torch": "2.5"}


def release_of(version: str) -> tuple[int, ...]:
    """Return the major and minor number of a version such as "2.5.0a0+git"."""
    return tuple(int(number) for number in version.split(".")[:2])


def too_old(name: str, oldest: str = "", feature: str = "hpcdist") -> str:
    """Import the package `name`, and return a message if it is older than `oldest` (by default `OLDEST`), or ""."""
    package = import_module(name)
    oldest = oldest or OLDEST[name]
    if release_of(package.__version__) >= release_of(oldest):
        return ""
    found = f"{package.__version__} in {package.__path__[0]}"
    return f"{feature} needs {name} {oldest} or later, but found {found}; load or install a newer one"


def require(name: str, oldest: str = "", feature: str = "hpcdist") -> None:
    """Raise RuntimeError with the message of `too_old`, if any. Uncaught, it is printed without a traceback."""
    if not (message := too_old(name, oldest, feature)):
        return
    refusal = RuntimeError(message)
    previous = sys.excepthook  # it may abort the other ranks, which SystemExit would leave waiting

    def report(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        traceback = None if error is refusal else traceback
        previous(kind, error.with_traceback(traceback), traceback)

    sys.excepthook = report
    raise refusal from None


@cache
def check_torch() -> None:
    """Refuse a PyTorch that cannot work. Only warn about 2.3 and 2.4, on which some existing programs run."""
    import logging

    if too_old("torch", "2.3"):
        require("torch")
    elif message := too_old("torch"):
        logging.getLogger(__name__).warning("warning: %s", message)
