"""Reading the state of other threads never freezes the process, and keeps none of their variables alive."""

import subprocess
import sys
import threading

import pytest

from hpcdist.util.watchdog import _MainThread

# One of the thresholds starts a collection inside the interpreter's call, and that frees a `threading.local`.
PROGRAM = """
import gc, threading
from hpcdist.mpi import deadlock, out_of_band
from hpcdist.util.watchdog import current_frames, handled_exception

class Garbage:
    def __init__(self):
        self.cycle, self.local = self, threading.local()

def read_beside_garbage(read, *arguments):
    gc.collect(0)
    Garbage()
    read(*arguments)

gc.freeze()
calls = [[current_frames], [handled_exception, threading.main_thread()]]
for call in [*calls, [deadlock.own_standstill, ()], [out_of_band.own_state]]:
    for threshold in range(1, 60):
        gc.collect()
        gc.set_threshold(threshold)
        read_beside_garbage(*call)
print(gc.isenabled())
gc.disable()
current_frames()
print(gc.isenabled())
"""


def test_a_due_garbage_collection_causes_no_deadlock_and_keeps_its_setting():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=True)
    assert result.stdout.split() == ["True", "False"]


# The watchdog is in the middle of its call when the main thread begins to create mpi4py's locks.
OVERLAP = """
import gc, sys, threading
from mpi4py import MPI
from hpcdist.mpi.quirks import create_pickle_locks
from hpcdist.util.watchdog import current_frames

is_reading, is_creating = threading.Event(), threading.Event()
watchdog = threading.Thread(target=current_frames)

def read():
    is_reading.set()
    is_creating.wait(1)  # times out if the main thread waits for its turn

def create(comm, key):
    is_creating.set()
    watchdog.join()
    print(gc.isenabled())

sys._current_frames, MPI._comm_lock = read, create
watchdog.start()
is_reading.wait()
create_pickle_locks(MPI.COMM_SELF)
print(gc.isenabled())
"""


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="an allocation starts no collection")
def test_the_watchdog_does_not_end_the_pause_of_another_thread():
    result = subprocess.run([sys.executable, "-c", OVERLAP], capture_output=True, text=True, timeout=120, check=True)
    assert result.stdout.split() == ["False", "False", "True"]


# At exit, Python stops a daemon thread wherever it is.
AT_EXIT = """
import os, sys, threading
from hpcdist.util.watchdog import no_garbage_collection

class Late:
    def __del__(self):
        with no_garbage_collection():
            os.write(1, b"%d" % sys.is_finalizing())

def hold(pause, is_holding, never):
    with pause():
        is_holding.set()
        never.wait()

late, is_holding = Late(), threading.Event()
hold = type(hold)(hold.__code__, {})  # or its frame would keep `late` alive
threading.Thread(target=hold, args=(no_garbage_collection, is_holding, threading.Event()), daemon=True).start()
is_holding.wait()
"""


def test_a_finalizer_at_exit_does_not_wait_for_a_stopped_thread():
    result = subprocess.run([sys.executable, "-c", AT_EXIT], capture_output=True, text=True, timeout=120, check=True)
    assert result.stdout == "1", result.stderr


def test_the_watchdog_holds_no_frame_of_the_main_thread_where_threads_can_switch():
    frame, counts = sys._getframe(), set()
    started, ended = threading.Lock(), threading.Lock()

    def trace(traced, event, argument):
        traced.f_trace_opcodes = True
        counts.add(sys.getrefcount(frame))
        return trace

    def watch():
        with started:
            while sys._current_frames()[threading.main_thread().ident].f_lineno != waits_at:
                pass
            sys.settrace(trace)
            _MainThread().progress()
            sys.settrace(None)
        ended.release()

    started.acquire()
    ended.acquire()
    threading.Thread(target=watch).start()
    waits_at = frame.f_lineno + 2
    started.release()
    ended.acquire()
    assert len(counts) == 1
