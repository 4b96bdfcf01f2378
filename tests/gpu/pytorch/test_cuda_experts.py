"""`ShardedExperts` on GPUs has the gradients of one process on the CPU."""

import pytest
from torch_gpus import SIZE, WORLD, torch

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample]


@pytest.mark.parametrize("lines", [12, 1])
def test_the_gradients_are_those_of_one_process(lines):
    from support.mixture import loss_of, mixture

    model, whole = mixture(WORLD).cuda(), mixture(None)
    loss_of(model, 0, WORLD.rank, SIZE, lines, "cuda").backward()
    loss_of(whole, 0, lines=lines).backward()
    for (name, own), expected in zip(model.named_parameters(), whole.parameters(), strict=True):
        parts = [part for part in WORLD.allgather(own.grad.cpu()) if part.numel()]
        assert len(parts) == (1 if "experts" in name else SIZE)
        torch.testing.assert_close(sum(parts) / len(parts), expected.grad)
