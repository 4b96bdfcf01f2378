"""Pass on the output of Open MPI's mpirun, without its error banner where that banner would mislead."""

from __future__ import annotations

import os
import re
import select
import threading

from hpcdist.errors import STOPPED

PIPE_BYTES = 1 << 16
RULE = b"-" * 74 + b"\n"
TITLE = rb"\S+ detected that one or more processes exited with non-zero status,.*\n"
BANNER = re.compile(RULE + TITLE + rb"(?:.*\n){0,6}? *Exit code: +(\d+)\n" + RULE)
UNFINISHED = re.compile(RULE + rb"(?:" + TITLE + rb"(?:(?!-).*\n){0,7})?\Z")  # mpirun writes a banner line by line
HOLD = 1.0  # seconds to wait for the rest of what may be a banner


class Relay:
    """Copies what is written to a pipe to this process's stderr, in a thread.

    The banner about a nonzero exit code is left out after a stop on request, and after a rank's own `Error:` line.

    Attributes:
        stderr: The descriptor to give to mpirun as its stderr.
        stdout: The same descriptor if stdout and stderr are one file or pipe, which keeps their order. Otherwise None.
        stopping: Whether the job was asked to stop.
    """

    def __init__(self) -> None:
        self._source, self.stderr = os.pipe()
        is_shared = os.path.sameopenfile(1, 2) and not os.isatty(1)  # mpirun asks its stdout for the terminal's size
        self.stdout = self.stderr if is_shared else None
        self.stopping = self._explained = False
        self._thread = threading.Thread(target=self._copy, name="hpcdist output", daemon=True)

    def start(self) -> None:
        """Start copying. Call this after mpirun has been started."""
        os.close(self.stderr)
        self._thread.start()

    def finish(self) -> None:
        """Wait until all output has been copied."""
        self._thread.join()

    def _filtered(self, output: bytes) -> bytes:
        self._explained |= b"\nError: " in b"\n" + output
        is_known = self.stopping or self._explained
        return BANNER.sub(lambda banner: b"" if is_known or int(banner[1]) == STOPPED else banner[0], output)

    def _copy(self) -> None:
        held = b""
        try:
            while more := os.read(self._source, PIPE_BYTES):
                output, held = self._filtered(held + more), b""
                if start := UNFINISHED.search(output):
                    output, held = output[: start.start()], start[0]
                _write(output)
                if held and not select.select([self._source], [], [], HOLD)[0]:
                    _write(held)
                    held = b""
            _write(held)
        except OSError:  # the reader has gone; closing the pipe passes that on to mpirun
            pass
        finally:
            os.close(self._source)


def _write(output: bytes) -> None:
    while output:
        try:
            output = output[os.write(2, output) :]
        except BlockingIOError:  # another process has made the shared descriptor non-blocking
            select.select([], [2], [])
