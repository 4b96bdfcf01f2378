"""The Python tests of the C extensions pass with AddressSanitizer and UBSan, in a copy of the package."""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig

import pytest
from native_builds import ADDRESS, ROOT, fixed_addresses

EXTENSIONS = {"_engine": "engine", "_loops": "array_loops"}
UNIT = (ROOT / "tests/unit/kernels/test_engine.py", ROOT / "tests/unit/kernels/test_host_loops.py")
BLOCKING = ROOT / "tests/mpi/test_blocking.py"
# The entries, the shortcuts, both kinds of transport, and the paths after an error.
SAMPLE = "skip_python or own_part or ignored or invalid_call or interrupted or drops_its or watchdog"
SAMPLE += " or lists_and or known_call"


@pytest.fixture(scope="module")
def package(compiler, tmp_path_factory):
    """Return a folder with a copy of hpcdist that has sanitized extensions."""
    folder = tmp_path_factory.mktemp("sanitized")
    shutil.copytree(ROOT / "hpcdist", folder / "hpcdist", ignore=shutil.ignore_patterns("*.so"))
    for name, sources in EXTENSIONS.items():
        output = folder / "hpcdist" / "kernels" / (name + sysconfig.get_config_var("EXT_SUFFIX"))
        compiler.link(ADDRESS, sorted((ROOT / "kernels" / sources).glob("*.c")), output, "-shared")
    return folder


def sanitizing(package, *more_paths):
    """Return the start of a command that runs Python with the copy of the package."""
    settings = {
        "PYTHONPATH": os.pathsep.join(map(str, (package, *more_paths))),
        "HPCDIST_COMPILED": 1,
        "LD_PRELOAD": ADDRESS.runtime_path(),
        "PYTHONMALLOC": "malloc",  # Python's own allocator hides overruns of small blocks
        "ASAN_OPTIONS": "detect_leaks=0:allocator_may_return_null=1:malloc_context_size=0:quarantine_size_mb=16",
        "UBSAN_OPTIONS": "print_stacktrace=1",
    }
    return [*fixed_addresses(), "env", *(f"{name}={value}" for name, value in settings.items())]


def run_sanitized(package, *arguments, ranks=0):
    """Run Python with the copy of the package, and return its output. The launcher itself runs as usual."""
    launcher = [sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--"] if ranks else []
    python = [*sanitizing(package), sys.executable]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [*launcher, *python, *arguments], cwd=package, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def assert_tests_pass(package, *arguments, ranks=0):
    # A sanitizer's report would be lost if pytest captured the file descriptors.
    options = ["-q", "-x", "--capture=sys", "-p", "no:cacheprovider", *["--with-mpi"] * bool(ranks)]
    assert " passed" in run_sanitized(package, "-m", "pytest", *options, *arguments, ranks=ranks)


def test_the_sanitized_extensions_are_loaded(package):
    code = "from hpcdist.kernels import _engine, _loops; print(_engine.__file__, _loops.__file__, sep='\\n')"
    assert [line.startswith(str(package)) for line in run_sanitized(package, "-c", code).splitlines()] == [True] * 2


def test_unit_tests_pass(package):
    assert_tests_pass(package, *UNIT, "-m", "not soak", "-k", "not 70-")  # 70 ranks are slow to lower


def test_a_sample_of_blocking_calls_passes(package):
    assert_tests_pass(package, BLOCKING, "-k", SAMPLE, ranks=2)


# Seed 120 starts a block with a table and one rank per node.
@pytest.mark.limit(900)
@pytest.mark.parametrize(("first", "count"), [(120, 6), pytest.param(0, 200, marks=pytest.mark.soak)])
def test_generated_programs_agree(package, tmp_path, first, count):
    options = ["--no-split", "--out", tmp_path, "--prefix", shlex.join(sanitizing(package, ROOT / "tests"))]
    command = [sys.executable, "-m", "soak.generated_programs", str(first), str(count), *options]
    done = subprocess.run(command, cwd=ROOT / "tests", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.soak
@pytest.mark.limit(900)
def test_all_unit_tests_and_blocking_calls_pass(package):
    assert_tests_pass(package, *UNIT)
    assert_tests_pass(package, BLOCKING, ranks=3)
