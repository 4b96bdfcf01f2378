"""Blocking calls and plans on PyTorch's CUDA tensors."""

import warnings

import cuda_emulation
import gpus
import pytest
from cuda_emulation import counting
from default_path import automatic_path
from support.collective_cases import assert_same_error
from torch_gpus import RANK, SIZE, TOTAL, expandable_segments, late_stream, peek, torch, values

import hpcdist
from hpcdist.collectives.run.library import nccl
from hpcdist.kernels.reduce import HOST_DTYPES

__all__ = ["automatic_path"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample]

PLANS = [
    *({"path": path} for path in gpus.PATHS),
    {"algorithm": "binary_blocks"},
    {"algorithm": "ring", "codec": "topk:1.0"},
    *([{"algorithm": "one_kernel"}] if gpus.HAS_OWN_GPU else []),
    *([{"algorithm": "nccl"}] if gpus.HAS_OWN_GPU and nccl.bindings() else []),
]


def zeros(*shape, dtype=torch.float32):
    return torch.zeros(shape, dtype=dtype, device="cuda")


def run_late(plan, x, out):
    """Check a plan in both ways of running it, with an input that is written late on a side stream."""
    with late_stream():
        x.fill_(RANK + 1)
        plan()
        assert values(out) == {TOTAL}
    with late_stream():
        x.fill_(2 * (RANK + 1))
        plan.start()
        plan.wait()
        assert peek(out) == {2 * TOTAL}


@pytest.mark.parametrize("options", PLANS, ids=str)
def test_a_plan_follows_pytorchs_current_stream(comm, options):
    x = zeros(999)
    with hpcdist.plan(comm, x, **options) as plan:
        plan()
        run_late(plan, x, x)


@pytest.mark.parametrize("options", PLANS, ids=str)
def test_a_plan_on_expandable_segments_keeps_its_path(comm, options):
    with hpcdist.plan(comm, zeros(999), **options) as usual, expandable_segments():
        x, out = zeros(9, 111), zeros(9, 111)
        assert gpus.GPU.unshareable(gpus.cupy.from_dlpack(x))
        for given in ([x], [x, out]):
            with hpcdist.plan(comm, *given, **options) as plan:
                assert (plan.algorithm, plan.path, bool(plan.coded)) == (
                    usual.algorithm,
                    usual.path,
                    "codec" in options,
                )
                plan()
                run_late(plan, x, given[-1])


def test_a_result_in_a_stand_in_is_delivered_before_the_plan_is_complete(comm):
    with expandable_segments(), hpcdist.plan(comm, x := zeros(99)) as plan:
        x.fill_(RANK + 1)
        gpus.slow(plan.bound._stream)
        plan.start()
        plan.wait()
        assert peek(x) == {TOTAL}
        plan()
        assert peek(x) == {SIZE * TOTAL}


@pytest.mark.parametrize("how", ["contiguous", "strided", "list"])
def test_a_blocking_call_follows_pytorchs_current_stream_and_is_complete(comm, how):
    x, other = zeros(30, 4), zeros(7)
    given = {"contiguous": x, "strided": x.T, "list": [x, other]}[how]
    hpcdist.allreduce(comm, given)
    with late_stream():
        x.fill_(RANK + 1)
        assert hpcdist.allreduce(comm, given) is given
        assert peek(x) == {TOTAL}


@cuda_emulation.only
def test_a_call_on_a_side_stream_does_not_wait_for_the_default_stream(comm):
    x = zeros(99)
    hpcdist.allreduce(comm, x)
    with cuda_emulation.held(gpus.cupy.cuda.Stream.null), torch.cuda.stream(torch.cuda.Stream()):
        assert values(hpcdist.allreduce(comm, x.fill_(RANK + 1))) == {TOTAL}


@pytest.mark.parametrize(
    "dtype", ["bfloat16", "uint16", *(pytest.param(name, marks=pytest.mark.soak) for name in HOST_DTYPES)]
)
def test_every_dtype_is_reduced_as_on_the_host(comm, dtype):
    host = (torch.arange(40) * 301 % 97 + 1000 * RANK).to(getattr(torch, dtype))
    op = "bor" if dtype == "bool" else "sum"
    expected = hpcdist.allreduce(comm, host.clone(), op)
    tensors = [host.cuda() for _ in range(4)]
    with warnings.catch_warnings(action="error"):
        hpcdist.allreduce(comm, tensors[0], op)
        hpcdist.allreduce(comm, tensors[1:3], op)
        with hpcdist.plan(comm, tensors[3], op=op) as plan:
            plan()
    assert [each.cpu().tolist() for each in tensors] == [expected.tolist()] * 4


@pytest.mark.usefixtures("selects_other_gpus")
def test_what_cannot_be_used_gets_a_clear_error_on_all_ranks(comm):
    narrow = torch.ones(4).to(torch.float8_e4m3fn).cuda()
    for call in (hpcdist.allreduce, hpcdist.bcast, hpcdist.plan):
        assert_same_error(lambda call=call: call(comm, narrow), "has dtype torch.float8_e4m3fn", "view(torch.uint8)")
    hpcdist.bcast(comm, narrow.view(torch.uint8))
    assert_same_error(lambda: hpcdist.allreduce(comm, zeros(3, dtype=torch.complex64).conj()), "resolve_conj()")
    assert_same_error(lambda: hpcdist.plan(comm, zeros(3, 2).T), "buffer.contiguous()")
    if torch.cuda.device_count() > 1:
        elsewhere = torch.zeros(3, device=(gpus.GPU.number + 1) % torch.cuda.device_count())
        assert_same_error(lambda: hpcdist.allreduce(comm, elsewhere), "torch.cuda.set_device(")


@cuda_emulation.only
@pytest.mark.parametrize("is_strided", [False, True])
def test_memory_that_pytorch_merely_caches_is_available(comm, monkeypatch, is_strided):
    x = zeros(1 << 10, 1 << 10).fill_(RANK + 1)
    gpus.GPU.trim()
    gpus.cupy.get_default_memory_pool().free_all_blocks()
    torch.cuda.empty_cache()
    monkeypatch.setenv("EMULATED_GPU_MIB", str(64 + (cuda_emulation.counters()["device_bytes"] >> 20)))
    torch.empty(62 << 20, dtype=torch.uint8, device="cuda")  # freed at once, like activations
    hpcdist.allreduce(comm, x.T if is_strided else x)
    assert values(x[0]) == {TOTAL}


@cuda_emulation.only
def test_repeated_calls_need_nothing_new(comm):
    x = zeros(999)
    with hpcdist.plan(comm, x) as plan:
        for call in (plan, lambda: hpcdist.allreduce(comm, x)):
            call()
            with counting() as counted:
                call()
            assert not any(counted[name] for name in ("allocations", "device_synchronizations", "streams", "ipc_opens"))
            assert counted["bytes_to_host"] == 0 or (SIZE > 1 and plan.path == "staged")


def test_a_lazily_negated_tensor_is_refused(comm):
    assert_same_error(lambda: hpcdist.allreduce(comm, torch._neg_view(torch.ones(4, device="cuda"))), "resolve_neg")
