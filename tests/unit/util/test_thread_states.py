"""Reading the state of other threads never freezes the process."""

import subprocess
import sys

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
