"""Run mpi4py's own tests of collectives under the drop-in, by default and with --always, on 2, 3 and 5 ranks.

    python tests/mpi4py_suite.py [RANKS ...]

The tests come from the source package of the installed mpi4py, which pip downloads into a temporary directory.
"""

import re
import subprocess
import sys
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path

MODULES = ["test_cco_buf", "test_cco_vec", "test_cco_nb_buf"]
# Without a GPU, the tests fail if they can import numba.cuda.
PROGRAM = "import sys, unittest; sys.modules['numba.cuda'] = None; sys.path.insert(0, '.'); unittest.main(None)"
COVERED = 14  # blocking methods that hpcdist serves


def download(folder):
    """Unpack mpi4py's source package into `folder`, and return its test directory."""
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "mpi4py", "--dest", folder]
    subprocess.run([*pip, f"mpi4py=={version('mpi4py')}"], check=True)
    with tarfile.open(next(folder.glob("*.tar.gz"))) as archive:
        archive.extractall(folder, filter="data")
    return next(folder.glob("*/test"))


def passes(tests, ranks, flags):
    """Run the tests once and print a summary. With --always, hpcdist must have served calls of every covered method."""
    dropin = [sys.executable, "-m", "hpcdist.dropin", *flags, "--report", "-c", PROGRAM, "-q", *MODULES]
    command = [sys.executable, "-m", "hpcdist", "run", "-n", ranks, "--", *dropin]
    done = subprocess.run(command, cwd=tests, capture_output=True, text=True, timeout=1200, check=False)
    served = dict(re.findall(r"^([A-Z]\w+) +([1-9]\d*)(?: +\d+){3}$", done.stderr, re.MULTILINE))
    good = done.returncode == 0 and (not flags or len(served) == COVERED)
    summary = f"hpcdist served {sum(map(int, served.values()))} calls of {len(served)} methods"
    print(f"{ranks} ranks {' '.join(flags)}: {'passed' if good else 'FAILED'}; {summary}", flush=True)
    if not good:
        print(done.stderr[-5000:])
    return good


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        tests = download(Path(temporary))
        results = [passes(tests, n, flags) for n in sys.argv[1:] or "235" for flags in ([], ["--always"])]
    sys.exit(not all(results))
