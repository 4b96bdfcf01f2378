"""Presets with `--device cuda`."""

import pytest
from support.training import train
from test_cuda_training import usual_allocator
from torch_gpus import SIZE, torch

from hpcdist.errors import AgreedError

__all__ = ["usual_allocator"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.gpu_sample
def test_diloco_follows_plain_pytorch_and_resumes(shared):
    from support.local_sgd import SETTINGS, assert_resumes_and_replays, final_state, reference

    settings = {**SETTINGS, "preset": "diloco", "device": "cuda", "accumulate": 2, "data_workers": 1}
    train(shared / "run", **settings)
    torch.testing.assert_close(final_state(shared / "run"), reference("diloco", SIZE - 1, 2))
    assert_resumes_and_replays(shared, **settings)
    with pytest.raises(AgreedError, match="--device"):
        train(shared / "host", **settings | {"device": "cpu"}, replay=f"{shared}/run/decisions.jsonl")


@pytest.mark.parametrize(
    "settings",
    [
        {"preset": "synchronous", "rules": "", "clip": 0.5},
        {"preset": "streaming-diloco", "rules": "steps=4", "precision": "bfloat16", "accumulate": 2},
        {"preset": "fedavg", "rules": "steps=2,clients=4,round=4"},
        {"preset": "local-sgd"},
        {"preset": "local-sgd", "model": "mlp", "data": "digits", "batch": 400, "precision": "float16"},
        {"preset": "local-sgd", "model": "moe", "data": "digits", "steps": 4},
        {"preset": "synchronous", "rules": "", "model": "moe", "data": "digits", "steps": 4},
    ],
    ids=str,
)
def test_a_gpu_follows_the_cpu(shared, settings):
    from support.local_sgd import SETTINGS, final_state

    for device in ("cpu", "cuda"):
        train(shared / device, **SETTINGS | settings, device=device)
    tolerance = 2e-2 if "precision" in settings else 1e-4
    torch.testing.assert_close(final_state(shared / "cuda"), final_state(shared / "cpu"), rtol=0, atol=tolerance)
