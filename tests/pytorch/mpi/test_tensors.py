"""hpcdist's collectives and the drop-in work in the memory of CPU torch tensors."""

import pytest
import torch
from mpi4py import MPI

import hpcdist

pytestmark = pytest.mark.mpi
comm = MPI.COMM_WORLD
ranks = sum(range(comm.size))


def test_any_dtype_and_layout_is_reduced_in_place():
    for dtype in (torch.float32, torch.bfloat16, torch.float16, torch.int8, torch.complex64):
        base = torch.arange(12).reshape(3, 4).to(dtype)
        for view in (lambda x: x, lambda x: x.T, lambda x: x[:, ::2]):
            tensor = view(base + comm.rank)
            assert hpcdist.allreduce(comm, tensor) is tensor
            assert torch.equal(tensor, view(base * comm.size + ranks))


def test_parameters_and_bools_are_moved():
    parameter = torch.nn.Parameter(torch.full((5,), float(comm.rank)))
    hpcdist.bcast(comm, parameter, root=comm.size - 1)
    gathered = hpcdist.allgather(comm, torch.tensor([comm.rank == 0]), out=torch.empty(comm.size, dtype=torch.bool))
    assert parameter.tolist() == [comm.size - 1] * 5
    assert gathered.tolist() == [True] + [False] * (comm.size - 1)


def test_plans_and_the_drop_in_take_tensors():
    tensor = torch.ones(7)
    hpcdist.plan(comm, tensor)()
    hpcdist.wrap(comm).Allreduce(MPI.IN_PLACE, tensor)
    assert tensor.tolist() == [comm.size**2] * 7


def test_tensors_without_plain_memory_are_refused():
    for unusable in (
        torch.ones(3).to_sparse(),
        torch.ones(3, device="meta"),
        torch.ones(3, dtype=torch.complex64).conj(),
    ):
        with pytest.raises(hpcdist.ArgumentError, match="rank 0: buffer is a Tensor that NumPy cannot view"):
            hpcdist.allreduce(comm, torch.ones(3) if comm.rank else unusable)


def test_a_summed_loss_is_reduced():
    losses = torch.full((2,), float(comm.rank), requires_grad=True)
    assert hpcdist.allreduce(comm, losses.sum()).item() == 2 * ranks


def test_a_plan_refuses_a_tensor_that_has_got_other_memory():
    weight = torch.nn.Parameter(torch.ones(4))
    with hpcdist.plan(comm, weight) as plan:
        weight.data.mul_(2)
        plan()
        assert weight.tolist() == [2 * comm.size] * 4
        weight.data = weight.data + 1
        for run in (plan, plan.start):
            with pytest.raises(RuntimeError, match="has got other memory"):
                run()
