"""The child process of `process.py`. It reads a pickled request, and writes the pickled result or error."""

from __future__ import annotations

import ctypes
import faulthandler
import os
import pickle
import signal
import sys
import warnings
from collections.abc import Callable

from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated import modules
from hpcdist.functions.simulated.compiler import compile_function, draw
from hpcdist.functions.simulated.verification import verify
from hpcdist.functions.simulated.world import NoVerdictError
from hpcdist.launch.supervisor import end_with_parent
from hpcdist.util.paths import running_command

ACTIONS: dict[str, Callable[..., object]] = {"verify": verify, "draw": draw, "compile": compile_function}


@running_command()
def main() -> None:
    """Serve one request."""
    parent, action, arguments = pickle.load(sys.stdin.buffer)
    end_with_parent(parent, signal.SIGKILL)
    with open(os.dup(1), "wb") as reply, open(os.devnull, "w") as null:
        os.dup2(null.fileno(), 1)  # the function runs hundreds of times, and may print each time
        warnings.simplefilter("ignore")
        if action != "verify":  # an access to traced memory needs its line, and no core dump
            libc = ctypes.CDLL(None)
            libc.signal(signal.SIGSEGV, libc._exit)
            faulthandler.enable()
        modules.install()
        result: tuple[object, object]
        try:
            result = ACTIONS[action](*arguments), None
        except NoVerdictError as error:
            result = None, str(error)
        except (ScheduleError, ValueError) as error:
            result = None, error
        pickle.dump(result, reply)
    os._exit(0)  # a rank's thread may still be running


main()
