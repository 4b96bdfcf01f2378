"""Each wait between streams has a test that fails without it. Run these tests without a launcher."""

import os
import re
import subprocess
import sys
from pathlib import Path

import cuda_emulation
import pytest

from hpcdist.tools.doctor import aware

pytest.importorskip("torch")
pytestmark = [cuda_emulation.only, pytest.mark.limit(300)]

# Runs pytest after changing the source of a module: "OLD -> NEW", or a statement to remove.
WITHOUT = """
import sys, pytest
from importlib.machinery import SourceFileLoader
file, statement, *arguments = sys.argv[1:]
get_code = SourceFileLoader.get_code

def changed(loader, name):
    if not loader.path.endswith(f"hpcdist/{file}"):
        return get_code(loader, name)
    source = loader.get_source(name)
    old, _, new = statement.partition(" -> ")
    assert source.count(old) == 1
    return compile(source.replace(old, new or "None"), loader.path, "exec")

SourceFileLoader.get_code = changed
sys.exit(pytest.main(arguments))
"""
BACKEND, TENSORS, TRAINING = (f"pytorch/test_cuda_{name}.py" for name in ("backend", "tensors", "training"))
EXPLICIT = "test_explicit_streams.py"
WAITS = [
    ("adapters/backend/streams.py", "self._wait_for(inputs_ready)", BACKEND, "callers_stream"),
    ("adapters/backend/streams.py", "self._wait_for(stream.record_event())", BACKEND, "every_stream_sees"),
    ("adapters/backend/work.py", "[each.device for each in self._tensors[:1] if each.is_cuda]", BACKEND, "callback"),
    ("train/pytorch/torch_gpu.py", "stream.wait_event(batch.copied)", TRAINING, "wait_for_a_batch"),
    ("train/pytorch/torch_gpu.py", "value.record_stream(stream)", TRAINING, "wait_for_a_batch"),
    (
        "train/pytorch/torch_model.py",
        "stream.wait_stream(torch.cuda.current_stream())",
        TRAINING,
        "technique and stream",
    ),
    ("collectives/call/fusion.py", "device.current().record().wait()", TENSORS, "is_complete"),
    (
        "collectives/run/library/nccl.py",
        "stream.follow(self._input_ready)",
        "test_nccl.py",
        "any_order and not one_kernel",
    ),
    ("device/cuda_tensors.py", ".current_stream(gpu). -> .default_stream(gpu).", TENSORS, "a_plan_follows"),
    ("collectives/run/gpu/tensor_run.py", "stream.record().wait()", TENSORS, "stand_in"),
    ("collectives/run/gpu/tensor_run.py", "self._delivered.done() -> True", TENSORS, "stand_in"),
    (
        "collectives/run/gpu/one_kernel.py",
        "self.stream.follow(self.group.device.current().record())",
        "test_nccl.py",
        "any_order and one_kernel",
    ),
    (
        "collectives/run/explicit/function.py",
        "self._device.current().record().wait()  # for the input",
        EXPLICIT,
        "blocking",
    ),
    (
        "collectives/run/explicit/function.py",
        "self._device.current().record().wait()  # for the result",
        EXPLICIT,
        "blocking",
    ),
    ("collectives/run/explicit/thread.py", "self._wait_for(input_ready)", EXPLICIT, "of_its_own"),
    ("collectives/run/explicit/thread.py", "self._wait_for(self._stream.record())", EXPLICIT, "of_its_own"),
    ("explicit.py", 'sys.modules["cupy"].cuda.get_current_stream().synchronize()', EXPLICIT, "no_message"),
    ("device/accelerator.py", "accelerator.current().record().wait()", EXPLICIT, "idle_memory"),
]


@pytest.mark.parametrize(("file", "statement", "tests", "names"), WAITS)
def test_a_test_fails_without_the_wait(file, statement, tests, names):
    options = ["-q", "-x", "--tb=line", "--color=no", "-p", "no:cacheprovider", "--with-mpi", tests, "-k", names]
    ranks = [sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "-c", WITHOUT]
    how = {"env": aware.singleton_environment(os.environ), "cwd": Path(__file__).parents[1]}
    done = subprocess.run([*ranks, file, statement, *options], capture_output=True, text=True, **how)
    assert "1 failed" in done.stdout, done.stdout + done.stderr
    assert re.search("assert |differ", done.stdout), f"the test must fail because of a wrong result: {done.stdout}"
