"""Fixtures for tests with GPU buffers on one or more ranks. They run on real GPUs, or on `cuda_emulation`."""

import sys
from contextlib import nullcontext

import cuda_emulation
import pytest
from support.memories import on_path
from support.ranks import comm, pytest_collection_finish, pytest_runtest_makereport
from support.train_folders import shared

from hpcdist.device.accelerator import keeping_blocks

__all__ = ["comm", "pytest_collection_finish", "pytest_runtest_makereport", "shared"]


def pytest_generate_tests(metafunc):
    """Run each test that needs a data path on all that are available."""
    has_own = any("path" in mark.args[0] for mark in metafunc.definition.iter_markers("parametrize"))
    if "path" in metafunc.fixturenames and not has_own:
        import gpus

        metafunc.parametrize("path", gpus.PATHS)


@pytest.fixture(scope="session")
def gpu():
    """Return this rank's GPU."""
    import gpus

    return gpus.GPU


@pytest.fixture
def known_awareness(monkeypatch):
    """Declare whether MPI is CUDA-aware, and leave the choice of the path to hpcdist."""
    import gpus

    monkeypatch.setenv("HPCDIST_CUDA_AWARE", gpus.AWARENESS)


@pytest.fixture
def memory(path, gpu, monkeypatch):
    """Return the memory kind and transfer path that the shared test cases use for their buffers."""
    import gpus

    memory = on_path(gpu, path, gpus.pooled, monkeypatch)
    if path == gpus.AWARE:
        monkeypatch.setenv("HPCDIST_CUDA_AWARE", gpus.AWARENESS)
    return memory


@pytest.fixture
def selects_other_gpus():
    """Declare that a test opens contexts on other GPUs itself."""


@pytest.fixture(autouse=True)
def contexts_only_on_the_selected_gpu(request):
    """Fail a test after which any thread has opened a context on another rank's GPU."""
    yield
    if not cuda_emulation.ACTIVE or "gpus" not in sys.modules:
        return
    stray = cuda_emulation.forget_contexts(keep=sys.modules["gpus"].GPU.number)
    assert not stray or "selects_other_gpus" in request.fixturenames, f"there are contexts on the other GPUs {stray}"


# A CUDA-aware MPI keeps freed memory mapped, which would close the peer path to all later tests of the process.
FREEING = ("test_counts.py", "test_faulty_gpus.py", "test_kept_blocks.py")


def pytest_collection_modifyitems(items):
    """Run the tests that return memory to the GPU last."""
    items.sort(key=lambda item: item.path.name in FREEING)


@pytest.fixture(autouse=True)
def blocks_kept_between_tests(request):
    """Keep the blocks that MPI has seen when a test frees a communicator, as a study does."""
    with nullcontext() if request.path.name in FREEING else keeping_blocks():
        yield
