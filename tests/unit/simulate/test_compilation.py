"""The simulator's Numba cache is private, and separate for each version of the sources and each Numba setting."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from hpcdist.simulate import compilation

pytestmark = pytest.mark.skipif(not compilation.is_enabled(), reason="needs Numba")


def double(number):
    return 2 * number


def compile_double():
    function = compilation.entry_point("int64(int64)", double)
    assert function(4) == 8
    return function.stats


def private_folder():
    return Path(compile_double().cache_path).parent


@pytest.fixture(autouse=True)
def caches(monkeypatch, tmp_path):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "numba"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "user"))
    yield
    monkeypatch.undo()
    compilation.numba.config.reload_config()


def test_second_use_loads_from_a_private_directory(tmp_path):
    folder = private_folder()
    assert (folder.parent, stat.S_IMODE(folder.stat().st_mode)) == (tmp_path / "numba", 0o700)
    assert compile_double().cache_hits


def test_directory_that_others_can_write_to_is_not_used(tmp_path):
    private_folder().chmod(0o777)
    folder = private_folder()
    assert folder.parent == tmp_path / "user" / "hpcdist"
    folder.chmod(0o770)
    assert compile_double().cache_path is None


def test_truncated_cache_is_not_fatal():
    for file in private_folder().rglob("*.nbc"):
        file.write_bytes(file.read_bytes()[:100])
    assert not compile_double().cache_hits


def test_edited_source_gets_another_cache(monkeypatch, tmp_path):
    assert {"flows.py", "flow_loops.py"} <= {source.name for source in compilation.SOURCES}
    source = tmp_path / "flows.py"
    monkeypatch.setattr(compilation, "SOURCES", [source])
    source.write_text("QUEUES = 1")
    before = private_folder()
    source.write_text("QUEUES = 2")
    assert private_folder() != before


@pytest.mark.parametrize(("name", "value"), [("NUMBA_BOUNDSCHECK", "1"), ("NUMBA_OPT", "0")])
def test_numba_setting_gets_another_cache(monkeypatch, name, value):
    before = private_folder()
    monkeypatch.setenv(name, value)
    assert private_folder() != before
    monkeypatch.delenv(name)
    assert private_folder() == before


def test_disabled_jit_caches_nothing(tmp_path):
    program = "from hpcdist.simulate import flow_loops; assert flow_loops.cache_folder() is None"
    subprocess.run([sys.executable, "-c", program], env={**os.environ, "NUMBA_DISABLE_JIT": "1"}, check=True)
    assert not [*tmp_path.iterdir()]
