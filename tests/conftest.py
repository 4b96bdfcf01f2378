"""Give every test a time limit that also works inside a blocked C call, such as an unmatched receive.

The limit is HPCDIST_TEST_TIMEOUT seconds (default 300); a test overrides it with `@pytest.mark.limit(300)`. On timeout
the process prints the stacks of all threads and exits. Under a launcher, this terminates all ranks.

TMPDIR points to a directory that is removed at the end, because launchers that tests kill leave files behind.
"""

import faulthandler
import gc
import os
import shutil
import tempfile
from importlib.util import find_spec

import pytest
from support.matrix import pytest_collection_modifyitems, select_usual_tests

__all__ = ["pytest_collection_modifyitems"]

pytest.register_assert_rewrite("checkpoint_tool", "checkpoint_writers", "support.commands", "partner_support")

# Tests run concurrently, and BLAS threads that wait for each other on busy cores make a step many times slower.
os.environ.setdefault("OMP_NUM_THREADS", "1")

LIMIT = float(os.environ.get("HPCDIST_TEST_TIMEOUT", "300"))
NEEDS = {
    "digits": ("sklearn", "needs scikit-learn for the digits dataset"),
    "compiled": ("hpcdist.kernels._engine", "needs the C extensions"),
}
TERMINAL = pytest.StashKey[int]()
FOLDER = pytest.StashKey[str]()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if config.getoption("--with-mpi", False):  # here, because without a path pytest reads the other conftest.py later
        from support.ranks import prepare_rank

        prepare_rank(config)
    config.addinivalue_line("markers", "limit(seconds): time limit of the test; 0 disables it")
    config.stash[TERMINAL] = os.dup(2)  # while a test runs, file descriptor 2 belongs to pytest's capture
    config.stash[FOLDER] = os.environ["TMPDIR"] = tempfile.mkdtemp(prefix="hpcdist-")
    os.environ.setdefault("HPCDIST_STORAGE_TIMEOUT", "0")  # injected errors last, unless a test says otherwise
    select_usual_tests(config)  # last, because `pytest_unconfigure` also runs after its usage error


def pytest_collection_finish():
    """Freeze the imported objects, so that garbage collection scans only the objects that tests create."""
    from hpcdist.util import shutdown

    shutdown._replace_exit_code = lambda code: None  # tests lose work on purpose, which must not fail pytest
    gc.collect()
    gc.freeze()


def pytest_unconfigure(config):
    os.close(config.stash[TERMINAL])
    shutil.rmtree(config.stash[FOLDER], ignore_errors=True)


def pytest_runtest_setup(item):
    """Skip tests whose optional package is missing. Use `find_spec`, because importing is slow."""
    for marker, (package, reason) in NEEDS.items():
        if item.get_closest_marker(marker) and not find_spec(package):
            pytest.skip(reason)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    mark = item.get_closest_marker("limit")
    seconds = mark.args[0] if mark else LIMIT
    if seconds:
        faulthandler.dump_traceback_later(seconds, exit=True, file=item.config.stash[TERMINAL])
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()
