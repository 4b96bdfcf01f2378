"""Let a background save reach its commit when the program ends without waiting for it.

The other ranks may be anywhere, so this makes no MPI calls: their threads continue to write, and this rank watches the
directory. Ranks that do not write wait too, because the exit of any rank can make the launcher kill all others.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
from contextlib import suppress

from hpcdist.checkpoint.layout import COMMITTED, directory_name
from hpcdist.checkpoint.reader import committed
from hpcdist.checkpoint.saving import FAILED, BackgroundSave
from hpcdist.util.paths import as_given
from hpcdist.util.shutdown import UNFINISHED, fail_at_exit, finish_work
from hpcdist.util.storage import exists, patiently, poll_intervals, timeout

logger = logging.getLogger(__name__)

PATIENCE = 60.0  # seconds without growth of the checkpoint's files, after which the save is reported as lost
MEASUREMENTS = 10  # of the files' size within that time

atexit.register(finish_work)  # after h5py's import, so that it runs before h5py's own exit handler


def is_exiting() -> bool:
    """Return whether the program has ended. Python ignores the exceptions of what runs after that."""
    return not threading.main_thread().is_alive()


class PendingSave:
    """A save that has returned to the program, and that the ranks have not yet waited for together."""

    def __init__(self, saving: BackgroundSave) -> None:
        self._saving = saving
        self._path = saving.spec.draft.with_name(directory_name(saving.spec.step))
        self._is_open = True
        self._patience = max(PATIENCE, timeout())
        self._problem = f"its files have not grown for {self._patience:g} s"
        self._deadline = 0.0
        self._wake = threading.Event()
        self._finishing = threading.Lock()
        # A thread, because a file system can block forever. It starts now, because none can start at exit.
        self._observer = threading.Thread(target=self._observe, name="hpcdist checkpoint observer", daemon=True)
        self._observer.start()
        UNFINISHED[self.finish] = os.path.realpath(self._path.parent)
        if is_exiting():  # an exit handler saves, perhaps after `finish_work` has run
            self.finish()

    def finish(self) -> None:
        """Wait for the commit as long as the save makes progress, and fail the process if there is none."""
        with self._finishing:
            if not self._is_open:
                return
            self._deadline = time.monotonic() + self._patience
            self._wake.set()
            with self._saving.spec.reported(self._saving.rank):
                while self._observer.is_alive() and (remaining := self._deadline - time.monotonic()) > 0:
                    self._observer.join(remaining)
            if self._problem:
                self._report(f"the checkpoint {self._path} was not committed and is lost: {self._problem}")
            self.dismiss()

    def _report(self, loss: str) -> None:
        if self._saving.rank == 0 or self._saving.error or self._observer.is_alive():
            fail_at_exit(loss)
        else:  # rank 0 decides, because the program may have moved the directory after the commit
            logger.error("hpcdist: %s", loss)

    def dismiss(self) -> None:
        """Stop tracking the save, because its outcome has been reported."""
        self._is_open = False
        self._wake.set()
        UNFINISHED.pop(self.finish, None)

    def _observe(self) -> None:
        self._wake.wait()
        pauses = poll_intervals()
        measured_at = time.monotonic()
        nbytes = 0
        try:
            while self._is_open and not self._is_committed():
                self._saving.rest(next(pauses))
                if time.monotonic() - measured_at > PATIENCE / MEASUREMENTS:
                    measured_at = time.monotonic()
                    if (written := self._saving.spec.written_nbytes()) > nbytes:
                        nbytes = written
                        self._deadline = measured_at + self._patience
            self._problem = ""
        except Exception as error:
            self._problem = as_given(f"{type(error).__name__}: {error}")

    def _is_committed(self) -> bool:
        """Return whether the checkpoint or a later one is committed. Raise the reason if it never will be."""
        if self._saving.is_writing:  # an exit would stop the thread inside HDF5, or before it reports its failure
            return False
        is_running = self._saving.is_running
        if self._saving.has_committed:
            return True
        draft = self._saving.spec.draft
        names = patiently(lambda: os.listdir(draft.parent))
        has_draft = draft.name in names
        if is_running and not has_draft:  # rank 0 is removing old checkpoints
            return False
        if any(COMMITTED.fullmatch(name) and name >= self._path.name for name in names):
            return not is_running or exists(draft)  # the draft remains if another store has saved this step
        self._saving.check()
        if not has_draft:
            if self._path in committed(draft.parent):  # a listing during the rename may show neither name
                return True
            raise RuntimeError("its unfinished files were removed")
        with suppress(OSError):  # the commit renames the directory
            if is_running or FAILED in os.listdir(draft):  # rank 0's thread lists it already
                raise RuntimeError((draft / FAILED).read_text())
        return False
