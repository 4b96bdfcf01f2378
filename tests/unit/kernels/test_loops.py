"""The reduction loops that compiled code calls must match the Python executor bitwise, for every dtype and op."""

import ctypes
import fcntl
import os
import platform
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from buffers import bits, distinct, special

from hpcdist.executor.bind import Call
from hpcdist.executor.compiled import CompiledRunner
from hpcdist.kernels import machine_code
from hpcdist.kernels.jit import SWITCH, compiled_or_none
from hpcdist.kernels.loops import loop
from hpcdist.kernels.reduce import DTYPES, OPS, combination
from hpcdist.schedule.order import ExecutorAction

pytestmark = pytest.mark.compiled

LOOP = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p)
HALVES = ["float16", "bfloat16"]


def three(left, right, into):
    """Return copies of both operands and the output array, which is one of the copies or a new array."""
    left, right = left.copy(), right.copy()
    return left, right, {"left": left, "right": right, "neither": np.full_like(left, 77)}[into]


def by_loop(op, left, right, into):
    """Compute `left` op `right` on copies with the compiled loop."""
    left, right, out = three(left, right, into)
    address, data = loop(op, out.dtype)
    arrays = np.array([array.ctypes.data for array in (left, right, out)])
    count, steps = np.array([out.size]), np.full(3, out.itemsize)
    LOOP(address)(arrays.ctypes.data, count.ctypes.data, steps.ctypes.data, data)
    return out


def by_numpy(op, left, right, into):
    left, right, out = three(left, right, into)
    with np.errstate(all="ignore"):
        combination(op, left, right, out)()
    return out


def values(dtype, count):
    """Return two arrays that include the special float values or the integer limits."""
    if DTYPES[dtype].kind != "i":
        return special(2, count, dtype)
    both = distinct(2, count, dtype)
    info = np.iinfo(both.dtype)
    both[:, ::3], both[:, 1::5] = info.max, info.min
    return both


@pytest.mark.sampled
@pytest.mark.parametrize("into", ["left", "right", "neither"])
@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_a_loop_computes_the_same_bits_as_the_python_executor(dtype, op, into):
    left, right = values(dtype, 200)
    for count in (0, 1, 2, 3, 15, 16, 17, 64, 67, 200):
        for start in (0, 1, 200 - count):
            part = slice(start, start + count)
            operands = left[part], right[part]
            np.testing.assert_array_equal(bits(by_loop(op, *operands, into)), bits(by_numpy(op, *operands, into)))


@pytest.mark.sampled
@pytest.mark.parametrize("into", ["left", "right"])  # a separate output reduces to the left case
@pytest.mark.parametrize("op", OPS)
@pytest.mark.parametrize("dtype", HALVES)
def test_every_16_bit_number_matches_numpy_with_varied_operands(dtype, op, into):
    every = np.arange(1 << 16, dtype=np.uint16).view(DTYPES[dtype])
    others = [np.random.default_rng(seed).permutation(every) for seed in range(5)]
    others += [np.full_like(every, number) for number in (0.0, -0.0, np.inf, -np.inf, np.nan, 1.0, 2.0**-14)]
    for other in others:
        for operands in ((every, other), (other, every)):
            np.testing.assert_array_equal(bits(by_loop(op, *operands, into)), bits(by_numpy(op, *operands, into)))


@pytest.mark.long
@pytest.mark.skipif(platform.machine() != "x86_64", reason="others convert float16 themselves")
def test_cpu_without_float16_instructions_gives_the_same_bits():
    """Rerun the tests above, selected by name, with code compiled for such a CPU."""
    program = f"""
from llvmlite import binding
binding.get_host_cpu_name = lambda: "x86-64"
binding.get_host_cpu_features = lambda: binding.FeatureMap(sse2=True)
import pytest
tests = "float16 and (test_a_loop_computes or test_every_16_bit_number)"
raise SystemExit(pytest.main(["-q", "-p", "no:cacheprovider", "-k", tests, {__file__!r}]))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_unexpected_ufunc_struct_layout_is_rejected(monkeypatch):
    from hpcdist.kernels import loops

    class Shifted(ctypes.Structure):
        _fields_ = (("new", ctypes.c_void_p), *loops._Ufunc._fields_)

    monkeypatch.setattr(loops, "_Ufunc", Shifted)
    with pytest.raises(ImportError, match="not laid out"):
        loops._numpy_loop(np.add, np.dtype(np.float32))


@pytest.fixture
def folder(monkeypatch, tmp_path):
    """An empty cache directory for compiled code."""
    monkeypatch.setattr(machine_code, "candidate_folders", lambda module: [tmp_path])
    monkeypatch.setattr(machine_code, "folder_of", machine_code.folder_of.__wrapped__)
    machine_code.code_of.cache_clear()
    machine_code._say_compiling.cache_clear()
    return tmp_path


@pytest.fixture
def compilations(monkeypatch):
    """The functions that were compiled."""
    compiled, compile_it = [], machine_code._compile
    monkeypatch.setattr(machine_code, "_compile", lambda *names: compiled.append(names) or compile_it(*names))
    return compiled


def copies_anew():
    """Reload the compiled copy function and return whether it works."""
    machine_code.code_of.cache_clear()
    source, target = np.arange(100), np.zeros(100, int)
    machine_code.code_of("kernels.copy_loops", "copy").call(target.ctypes.data, source.ctypes.data, source.nbytes)
    return bool((source == target).all())


def test_code_is_compiled_once_and_recompiled_if_the_cache_is_corrupt(compilations, folder, caplog):
    assert copies_anew()
    assert copies_anew()
    (file,) = folder.glob("*.o")
    kept = file.read_bytes()
    assert len(compilations) == 1
    assert "compiling machine code" in caplog.text
    for broken in (b"", kept[:-100], kept[:200] + bytes(len(kept) - 200), b"text"):
        file.write_bytes(broken)
        assert copies_anew()
        assert len(file.read_bytes()) == len(kept)
    assert len(compilations) == 5


def test_code_that_another_user_could_have_written_is_not_loaded(compilations, folder, monkeypatch):
    assert copies_anew()
    (file,) = folder.glob("*.o")
    file.chmod(0o664)
    assert copies_anew()
    assert len(compilations) == 2
    if os.geteuid() == 0:
        os.chown(file, 54321, -1)
        assert copies_anew()
        assert len(compilations) == 3


def test_cache_directory_that_others_can_write_to_is_passed_over(folder, monkeypatch, caplog):
    (folder / "shared").mkdir()
    (folder / "shared").chmod(0o1777)
    monkeypatch.setattr(machine_code, "candidate_folders", lambda module: [folder / "shared", folder / "own"])
    assert machine_code.folder_of("kernels.copy_loops") == folder / "own"
    assert "another user can write to it" in caplog.text


def test_filled_cache_is_read_although_it_is_read_only(compilations, folder, monkeypatch):
    def read_only(module):
        raise PermissionError

    assert copies_anew()
    monkeypatch.setattr(machine_code, "folder_of", read_only)
    assert copies_anew()
    assert len(compilations) == 1


def test_process_compiles_by_itself_if_the_lock_is_never_released(folder, monkeypatch):
    monkeypatch.setattr(machine_code, "LOCK_SECONDS", 0.05)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert copies_anew()


def test_lock_is_not_held_while_compiling_with_a_full_quota(folder, monkeypatch, caplog):
    def full(_):
        raise OSError(122, "Disk quota exceeded")

    def compile_unlocked(*names, compile_it=machine_code._compile):
        with (folder / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return compile_it(*names)

    monkeypatch.setattr(os, "fsync", full)
    monkeypatch.setattr(machine_code, "_compile", compile_unlocked)
    assert copies_anew()
    assert "set NUMBA_CACHE_DIR" in caplog.text


def test_code_is_compiled_even_if_the_cache_is_unwritable(monkeypatch, folder):
    def full(*_):
        raise OSError(122, "Disk quota exceeded")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_bytes", full)
        assert copies_anew()
    assert not [*folder.glob("*.o")]
    monkeypatch.setattr(machine_code, "folder_of", full)
    assert copies_anew()


def test_cache_directory_follows_numba_cache_dir(monkeypatch, tmp_path):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "numba"))
    assert machine_code.folder_of.__wrapped__("kernels.copy_loops").parent == tmp_path / "numba"


def test_compiled_call_checks_its_argument_count():
    with pytest.raises(TypeError):
        machine_code.code_of("kernels.copy_loops", "copy").call(0, 0)


@pytest.mark.parametrize(
    ("op", "arrays"),
    [("", [np.zeros(3), np.zeros(4)]), ("sum", [np.zeros(3), np.zeros(3, "f4"), np.zeros(3)])],
    ids=["sizes", "dtypes"],
)
def test_mismatched_arrays_are_rejected(op, arrays):
    with pytest.raises(ValueError, match="must have the same size and dtype"):
        CompiledRunner([Call(ExecutorAction.DO, op=op, sources=tuple(arrays[:-1]), targets=(arrays[-1],))])


def broken():
    raise SystemError("initialization of _helperlib failed")


@pytest.mark.parametrize(
    ("switch", "load", "result"),
    [
        ("", int, (0, None)),
        ("1", int, (0, None)),
        ("0", int, (None, None)),
        ("", broken, (None, None)),
        ("0", broken, (None, None)),
        ("yes", int, (None, f"{SWITCH} must be 0 or 1, not 'yes'")),
    ],
)
def test_disabled_or_broken_compilation_falls_back_to_python(monkeypatch, switch, load, result):
    monkeypatch.setenv(SWITCH, switch)
    assert compiled_or_none(load) == result


def test_broken_compilation_is_reported_when_required(monkeypatch):
    monkeypatch.setenv(SWITCH, "1")
    nothing, problem = compiled_or_none(broken)
    assert nothing is None
    assert f"{SWITCH}=1, but there is no compiled code: SystemError: initialization of _helperlib" in problem
