"""The `torch.distributed` backend on CUDA tensors, compared with Gloo on the same tensors."""

from datetime import timedelta

import cuda_emulation
import gpus
import pytest
from cuda_emulation import counting
from default_path import automatic_path
from support.run_cases import assert_exact
from torch_gpus import RANK, SIZE, TOTAL, WORLD, expandable_segments, late_stream, peek, slow, torch, values

import hpcdist
from hpcdist.adapters.backend import collectives
from hpcdist.adapters.compression import CompressionState
from hpcdist.collectives.run.library import nccl
from hpcdist.errors import AgreedError
from hpcdist.transport.mpi import transport_of
from hpcdist.util import notes
from hpcdist.util.host.placement import OVERRIDE

__all__ = ["automatic_path"]  # fixtures

dist, nn = torch.distributed, torch.nn
pytestmark = [pytest.mark.mpi, pytest.mark.gpu_sample]
needs_2_14 = pytest.mark.skipif(torch.__version__ < "2.14", reason="needs PyTorch 2.14")
all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # in older versions
reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
GROUPS = {"on the GPU": {}, "through the host": {"through_host": True}}


@pytest.fixture(scope="module", autouse=True)
def gloo():
    dist.init_process_group("gloo", init_method="mpi://")
    yield dist.group.WORLD
    dist.destroy_process_group()


@pytest.fixture
def new_group():
    made = []

    def make(backend="hpcdist", timeout=None, **options):
        made.append(dist.new_group(backend=backend, timeout=timeout, pg_options=options or None))
        return made[-1]

    yield make
    for group in made:
        dist.destroy_process_group(group)


@pytest.fixture(params=GROUPS)
def group(request, new_group):
    return new_group(**GROUPS[request.param])


def own(*shape, device="cuda", dtype=torch.float32):
    return (torch.arange(torch.Size(shape).numel()).view(shape) + 100 * RANK).to(dtype).to(device)


def every_call(group, device):
    """Return the results of all collectives, also on strided tensors and lists of unequal sizes."""
    found, last = [], SIZE - 1

    def kept(*shape, dtype=torch.float32):
        found.append(own(*shape, device=device, dtype=dtype))
        return found[-1]

    dist.all_reduce(kept(3, 5).T, group=group)
    dist.all_reduce(kept(0), group=group)
    dist.all_reduce(kept(4, dtype=torch.uint16), dist.ReduceOp.MAX, group=group)
    dist.all_reduce(kept(4), dist.ReduceOp.AVG, group=group)
    dist.all_reduce(kept(4), dist._make_nccl_premul_sum(0.5), group=group)
    group.allreduce_coalesced([kept(2), kept(3), kept(2, dtype=torch.int64)]).wait()
    dist.reduce(kept(6), last, group=group)
    dist.broadcast(kept(2, 3).T, last, group=group)
    dist.all_gather([kept(rank + 1) for rank in range(SIZE)], kept(RANK + 1), group=group)
    all_gather_single(kept(2 * SIZE), kept(2), group=group)
    reduce_scatter_single(kept(2), kept(2 * SIZE), dist._make_nccl_premul_sum(2.0), group=group)
    dist.reduce_scatter(kept(RANK + 1), [kept(rank + 1) for rank in range(SIZE)], group=group)
    dist.gather(kept(3), [kept(3) for _ in range(SIZE)] if last == RANK else None, last, group=group)
    dist.scatter(kept(3), [kept(3) + rank for rank in range(SIZE)] if last == RANK else None, last, group=group)
    dist.all_to_all_single(kept(2 * SIZE), kept(2 * SIZE), group=group)
    dist.all_to_all([kept(RANK + 1) for _ in range(SIZE)], [kept(rank + 1) for rank in range(SIZE)], group=group)
    if SIZE > 1:
        sending = dist.isend(kept(5), (RANK + 1) % SIZE, group=group)
        dist.recv(kept(5), (RANK - 1) % SIZE, group=group)
        sending.wait()
    return [each.cpu().tolist() for each in found]


def test_every_call_gives_the_results_of_the_cpu(group):
    expected = every_call(group, "cpu")
    assert expected[4] == [SIZE * index / 2 + 25 * SIZE * (SIZE - 1) for index in range(4)]
    with late_stream():
        assert every_call(group, "cuda") == expected


@pytest.mark.parametrize("is_async", [False, True])
def test_a_collective_waits_for_the_callers_stream(group, is_async):
    x, parts = own(99), [own(99) for _ in range(SIZE)]
    dist.all_reduce(x, group=group)
    with late_stream(0.1 + 0.1 * RANK):
        x.fill_(RANK + 1)
        work = dist.gather(x, parts if RANK == 0 else None, 0, group=group, async_op=is_async)
        assert work is None or work.wait()
    assert RANK or [*map(values, parts)] == [{rank + 1} for rank in range(SIZE)]


def test_every_stream_sees_the_result_after_wait(new_group, monkeypatch):
    group, x = new_group(), own(4, 5).fill_(RANK + 1).T
    reduce = group.engine.collectives._run
    monkeypatch.setattr(
        group.engine.collectives, "_run", lambda given: (reduce(given), slow(torch.cuda.current_stream()))
    )
    dist.all_reduce(x, group=group, async_op=True).wait()  # its last step is a copy into the strided tensor
    assert peek(x) == {TOTAL}


def test_the_kernels_of_a_callback_come_before_those_of_the_thread_that_waits(group):
    def double(future):
        slow(torch.cuda.current_stream())
        return future.value()[0].mul_(2)

    x = own(9).fill_(RANK + 1)
    future = dist.all_reduce(x, group=group, async_op=True).get_future().then(double)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert values(future.wait()) == {2 * TOTAL}


def cnn():
    layers = nn.Conv2d(1, 5, 3), nn.BatchNorm2d(5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(45, 10)
    return nn.Sequential(*layers)


def ddp(model, group):
    return nn.parallel.DistributedDataParallel(model, process_group=group, bucket_cap_mb=1e-4)


def ddp_in_float16(model, group):
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    model = ddp(model, group)
    model.register_comm_hook(group, fp16_compress_hook)
    return model


def fsdp2(model, group):
    from torch.distributed.fsdp import fully_shard

    mesh = dist.DeviceMesh.from_group(group, "cuda")
    for part in (model[0], model[-1], model):
        fully_shard(part, mesh=mesh)
    return model


def losses(wrap, group, device="cuda"):
    torch.manual_seed(0)
    model = wrap(cnn().to(device), group)
    optimizer, found = torch.optim.SGD(model.parameters(), 0.1, 0.9), []
    torch.manual_seed(1 + RANK)
    x, y = torch.randn(16, 1, 8, 8).to(device), torch.randint(10, (16,)).to(device)
    for _ in range(5):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        found.append(loss.detach())  # item() would hide a missing wait
    return torch.stack(found).tolist()


@pytest.mark.parametrize("wrap", [ddp, ddp_in_float16, fsdp2])
def test_training_gives_the_results_of_gloo(gloo, new_group, wrap):
    expected = losses(wrap, gloo)
    if cuda_emulation.ACTIVE:
        cuda_emulation.forget_contexts(keep=gpus.GPU.number)  # Gloo's threads open one on GPU 0
    assert expected[-1] < expected[0] / 1.2
    tolerance = 0 if SIZE < 3 else 1e-2 if wrap is ddp_in_float16 else 1e-5  # more ranks may add in another order
    for options in ({}, {"algorithm": "binary_blocks"}, {"through_host": True}):
        with late_stream():
            assert losses(wrap, new_group(**options)) == pytest.approx(expected, rel=tolerance, abs=0)
    with expandable_segments():
        assert losses(wrap, new_group()) == pytest.approx(expected, rel=tolerance, abs=0)


@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
def test_a_repeated_all_reduce_stays_on_the_gpu(new_group):
    group, x = new_group(), own(999)
    dist.all_reduce(x, group=group)
    with counting() as counted:
        dist.all_reduce(x, group=group, async_op=True).wait()
    assert not any(counted[name] for name in ("allocations", "device_synchronizations", "bytes_to_host"))


@needs_2_14
@pytest.mark.parametrize("backend", ["cpu:hpcdist,cuda:nccl", "cuda:gloo,cpu:hpcdist", "cpu:gloo,cuda:hpcdist"])
@pytest.mark.usefixtures("selects_other_gpus")  # Gloo's threads do
def test_a_group_may_have_another_backend_for_the_other_device(gloo, new_group, backend):
    if "nccl" in backend and not (gpus.HAS_OWN_GPU and nccl.bindings()):
        pytest.skip("needs NCCL, and a GPU for each rank")
    expected, group = losses(ddp, gloo, "cpu"), new_group(backend)
    for device in ("cpu", "cuda"):
        assert losses(ddp, group, device) == pytest.approx(expected, rel=1e-4)
    ours = group._get_backend(torch.device("cpu" if "cpu:hpcdist" in backend else "cuda"))
    assert ours.engine.queued > 5


@needs_2_14
def test_the_options_of_nccl_are_left_to_it():
    group = dist.new_group(backend="cpu:hpcdist,cuda:nccl", pg_options=dist.ProcessGroupNCCL.Options())
    dist.all_reduce(x := torch.ones(1), group=group)
    assert x.item() == SIZE
    dist.destroy_process_group(group)


@pytest.mark.mpi(min_size=2)
def test_bad_calls_leave_the_group_usable(new_group):
    group = new_group()
    with pytest.raises(RuntimeError, match="must be on one device"):
        all_gather_single(torch.zeros(SIZE), own(1), group=group)
    with pytest.raises(RuntimeError, match=r"cannot reduce torch\.float8_e4m3fn"):
        dist.all_reduce(own(1, dtype=torch.float8_e4m3fn), group=group)
    with pytest.raises(dist.DistBackendError, match="memory='cuda'"):
        dist.all_reduce(own(3, device="cuda" if RANK else "cpu"), group=group)
    with pytest.raises(AgreedError, match="supports only CPU models"):
        CompressionState(ddp(cnn().cuda(), group), "topk:0.1")
    dist.all_reduce(x := own(3).fill_(1), group=group)
    assert values(x) == {SIZE}


@cuda_emulation.only
def test_the_timeout_ends_a_wait_for_the_gpu(new_group):
    group, x = new_group(), own(9)
    group.set_timeout(timedelta(seconds=0.1))
    with cuda_emulation.held(gpus.cupy.cuda.Stream.null), pytest.raises(dist.DistBackendError, match="Timed out"):
        dist.all_reduce(x, group=group)
    WORLD.Barrier()


def test_a_ddp_loop_under_run_resumes_exactly(new_group, tmp_path):
    group = new_group(algorithm="ring")

    def train(folder, tick):
        torch.manual_seed(RANK)
        model = ddp(cnn().insert(5, nn.Dropout(0.2)).cuda(), group)
        optimizer = torch.optim.Adam(model.parameters())
        loader = torch.utils.data.DataLoader(torch.randn(6, 1, 8, 8), 2, shuffle=True)
        run = hpcdist.Run(folder, model=model, optimizer=optimizer, values={"total": 0})
        for _ in run.epochs(2):
            for _, x in run.enumerate(loader):
                optimizer.zero_grad()
                output = model(x.cuda())
                output.square().mean().backward()
                optimizer.step()
                run.values.total += output.detach()
                tick(run)
        return [tensor.tolist() for tensor in (*model.state_dict().values(), run.values.total)]

    assert_exact(train, WORLD.bcast(tmp_path), WORLD, (2, 3))


@pytest.mark.mpi(min_size=2)
def test_staging_between_nodes_is_logged_once(new_group, monkeypatch, caplog):
    transport_of(WORLD)  # so that later tests find its real nodes
    monkeypatch.setenv(OVERRIDE, "node=1")
    notes.forget()
    group = new_group()
    for count in (8, 5000):
        dist.all_reduce(own(count), group=group)
    assert caplog.text.count("staged through host memory") == (RANK == 0 and not gpus.IS_AWARE)


def test_a_run_restores_large_tensors_that_all_ranks_share_or_that_differ(tmp_path):
    def train(folder, tick):
        state = {
            "shared": torch.zeros(300, 100, device="cuda"),
            "own": torch.full((100, 300), RANK, device="cuda", dtype=torch.float32).T,
        }
        run = hpcdist.Run(folder, state=state, may_differ=["state"])
        for step, _ in run.enumerate(range(7)):
            for tensor in state.values():
                tensor[step].add_(step)
            tick(run)
        return [tensor.cpu().tolist() for tensor in state.values()]

    assert_exact(train, WORLD.bcast(tmp_path), WORLD)


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("path", gpus.PATHS)
def test_repeated_calls_build_no_views_and_follow_the_stream(new_group, known_awareness, path, is_queued, monkeypatch):
    monkeypatch.setenv("HPCDIST_PATH", path)
    group = new_group()

    def call(function, *tensors):
        if work := function(*tensors, group=group, async_op=is_queued):
            work.wait()

    for turn in range(1, 4):
        whole, part = torch.zeros(6 * SIZE, device="cuda"), torch.zeros(6, device="cuda")
        torch.cuda.synchronize()
        with late_stream():
            whole.add_(torch.arange(6 * SIZE, device="cuda") * turn)
            call(dist.all_reduce, whole)
            call(reduce_scatter_single, part, whole)
            call(all_gather_single, whole, part)
        assert whole.tolist() == [index * turn * SIZE**2 for index in range(6 * SIZE)]
        monkeypatch.setattr(collectives, "view", None)
