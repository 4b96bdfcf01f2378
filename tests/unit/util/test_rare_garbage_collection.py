"""A command spares the garbage collector its work, but never where the user's objects depend on it."""

import subprocess
import sys

PROGRAM = """
import gc, sys
from hpcdist.util.user_code import load_function, rare_garbage_collection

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


def test_the_users_code_gets_the_usual_collector_and_its_files_are_flushed(tmp_path):
    (tmp_path / "mine.py").write_text(OWN)
    for names, expected in ([], ["False", "True"]), (["mine.py:Model"], ["True", "False"]):
        printed = subprocess.check_output([sys.executable, "-c", PROGRAM, *names], cwd=tmp_path, text=True)
        assert printed.split() == expected
    assert (tmp_path / "log.txt").read_text() == "kept"
