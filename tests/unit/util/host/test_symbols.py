"""The engine calls the functions that mpi4py calls, whatever else is loaded."""

import shutil
import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, sys
from hpcdist.util.host.symbols import address_for
for path in sys.argv[2:]:
    ctypes.CDLL(path, ctypes.RTLD_LOCAL if path == sys.argv[1] else ctypes.RTLD_GLOBAL)
assert address_for(sys.argv[1], "missing") is None
print(ctypes.CFUNCTYPE(ctypes.c_int)(address_for(sys.argv[1], "answer"))())
"""


@pytest.mark.skipif(not shutil.which("gcc"), reason="needs gcc")
@pytest.mark.parametrize(("order", "answer"), [("1", 1), ("12", 1), ("21", 2)], ids=["alone", "stubs", "profiler"])
def test_global_symbol_counts_only_if_it_was_loaded_first(tmp_path, order, answer):
    for number in order:
        command = ["gcc", "-shared", "-fPIC", "-xc", "-", "-o", tmp_path / f"{number}.so"]
        subprocess.run(command, input=f"int answer(void) {{ return {number}; }}", text=True, check=True)
    paths = [tmp_path / f"{number}.so" for number in "1" + order]
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM, *paths])) == answer
