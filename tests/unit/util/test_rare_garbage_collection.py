"""A command spares the garbage collector its work, but never where the user's objects depend on it."""

import gc
import subprocess
import sys
import threading

from hpcdist.util import user_code

PROGRAM = """
import gc, sys
from hpcdist.util.user_code import load_function, rare_garbage_collection

sys.modules['hpcdist.util.user_code']._RARE_SECONDS = 3600
usual = gc.get_threshold()
with rare_garbage_collection():
    for name in sys.argv[1:]:
        load_function(name)
    print(gc.get_threshold() == usual)
print(gc.get_freeze_count() > 1000)
"""
OWN = """
class Model:
    log = open("log.txt", "w")
    log.write("kept")
"""


def test_a_long_run_gets_the_usual_collector(monkeypatch):
    monkeypatch.setattr(user_code, "_RARE_SECONDS", 0.0)
    usual = gc.get_threshold()
    with user_code.rare_garbage_collection():
        for timer in threading.enumerate():
            if getattr(timer, "function", None) is user_code.usual_garbage_collection:
                timer.join()
        assert gc.get_threshold() == usual


def test_the_users_code_gets_the_usual_collector_and_its_files_are_flushed(tmp_path):
    (tmp_path / "mine.py").write_text(OWN)
    for names, expected in ([], ["False", "True"]), (["mine.py:Model"], ["True", "False"]):
        printed = subprocess.check_output([sys.executable, "-c", PROGRAM, *names], cwd=tmp_path, text=True)
        assert printed.split() == expected
    assert (tmp_path / "log.txt").read_text() == "kept"
