"""The calls of torch.distributed on the backend: results, unusual tensors, ordering, errors and timeouts."""

import gc
import os
import threading
import time
import weakref
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support import canonical
from torch.distributed import ReduceOp
from torch_models import COMM, LAST, RANK, SIZE

from hpcdist.adapters.backend import messages, mpi_link, waiting
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.mpi import large_messages

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.usefixtures("world")]

INTEGERS = [torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64]
FLOATS = [torch.float16, torch.bfloat16, torch.float32, torch.float64]
OPERATORS = {
    "SUM": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
LAYOUTS = {
    "plain": lambda x: x,
    "transposed": lambda x: x.T.contiguous().T,
    "strided": lambda x: torch.stack([x, x], -1)[..., 0],
    "parameter": torch.nn.Parameter,
    "inference": torch.inference_mode()(lambda x: x.T.contiguous().T),
    "empty": lambda x: x[:0],
}
SHORT = timedelta(seconds=0.2)
NODE_SIZE = int(os.environ.get("HPCDIST_TEST_NODE_SIZE", "0"))  # see the fixture `world`
needs_mpi = pytest.mark.skipif(NODE_SIZE > 0, reason="without MPI, Gloo sends the messages")


def values(rank, rows=SIZE, dtype=torch.float32):
    return ((torch.arange(3 * rows).view(rows, 3) + rank) % 4).to(dtype)


def folded(function, tensors):
    total, *rest = tensors
    for each in rest:
        total = function(total, each)
    return total


@pytest.mark.parametrize("dtype", [torch.bool, *INTEGERS, *FLOATS], ids=str)
def test_all_reduce_supports_every_dtype_and_operator(dtype):
    for name, function in OPERATORS.items():
        tensor = values(RANK, dtype=dtype)
        if dtype.is_floating_point and name.startswith("B"):
            with pytest.raises(RuntimeError, match=f"ReduceOp.{name} is not defined for {dtype}"):
                dist.all_reduce(tensor, getattr(ReduceOp, name))
        else:
            dist.all_reduce(tensor, getattr(ReduceOp, name))
            assert torch.equal(tensor, folded(function, [values(rank, dtype=dtype) for rank in range(SIZE)])), name


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_collective_works_in_any_memory_layout(layout, is_async):
    def of(rank, rows=SIZE):
        return LAYOUTS[layout](values(rank, rows))

    def call(function, *arguments, **named):
        work = function(*arguments, async_op=is_async, **named)
        assert not is_async or work.wait()

    def check(found, expected):
        assert all(map(torch.equal, found, expected)) if isinstance(found, list) else torch.equal(found, expected)

    ranks = range(SIZE)
    total = sum(of(rank) for rank in ranks)
    call(dist.all_reduce, tensor := of(RANK), ReduceOp.AVG)
    torch.testing.assert_close(tensor, total / SIZE)
    call(dist.reduce, tensor := of(RANK), LAST)
    check(tensor, total if RANK == LAST else of(RANK))
    call(dist.reduce_scatter_single, part := of(0, 1), given := of(RANK))
    check([part, given], [total[RANK : RANK + 1], of(RANK)])
    call(dist.reduce_scatter, part := of(0, RANK + 1), [of(RANK, rank + 1) for rank in ranks])
    check(part, sum(of(rank, RANK + 1) for rank in ranks))
    call(dist.broadcast, tensor := of(RANK), LAST)
    check(tensor, of(LAST))
    call(dist.all_gather_single, whole := of(0, SIZE * SIZE), of(RANK))
    check(whole, torch.cat([of(rank) for rank in ranks]))
    call(dist.all_gather, parts := [of(0, rank + 1) for rank in ranks], of(RANK, RANK + 1))
    check(parts, [of(rank, rank + 1) for rank in ranks])
    call(dist.gather, of(RANK), parts := [of(0) for _ in ranks] if RANK == LAST else None, LAST)
    check(parts or [], [of(rank) for rank in ranks])
    call(dist.scatter, part := of(0), [of(rank + 1) for rank in ranks] if RANK == LAST else None, LAST)
    check(part, of(RANK + 1))
    call(dist.all_to_all_single, whole := of(0), of(RANK))
    check(whole, torch.cat([of(rank)[RANK : RANK + 1] for rank in ranks]))
    call(dist.all_to_all, parts := [of(0, rank + 1) for rank in ranks], [of(RANK + to, RANK + 1) for to in ranks])
    check(parts, [of(rank + RANK, rank + 1) for rank in ranks])
    sent = dist.isend(of(RANK), (RANK + 1) % SIZE)
    tensor = of(0)
    source = (RANK - 1) % SIZE if NODE_SIZE and layout == "empty" else None  # Gloo needs it for an empty message
    assert dist.recv(tensor, source) == (RANK - 1) % SIZE
    assert sent.wait()
    check(tensor, of((RANK - 1) % SIZE))


def test_lazy_conjugates_and_dtypes_without_arithmetic_are_moved(world):
    tensor = torch.tensor([1 + RANK * 1j]).conj()
    world.broadcast([tensor], LAST).wait()
    assert tensor.item() == 1 - LAST * 1j
    tiny = torch.full((2,), float(RANK)).to(torch.float8_e4m3fn)
    dist.all_gather_single(whole := torch.empty(2 * SIZE, dtype=tiny.dtype), tiny)
    assert whole.float().tolist() == [rank for rank in range(SIZE) for _ in range(2)]


def test_inputs_may_overlap_outputs():
    whole = torch.full((SIZE, 2), float(RANK))
    dist.all_gather_single(whole, whole[RANK : RANK + 1])
    assert whole[:, 0].tolist() == [*range(SIZE)]
    dist.reduce_scatter_single(whole[:1], whole)
    assert whole[0].tolist() == [SIZE * RANK] * 2
    whole = torch.arange(SIZE) + 10 * RANK
    dist.all_to_all_single(whole, whole)
    assert whole.tolist() == [RANK + 10 * rank for rank in range(SIZE)]


def test_all_to_all_single_takes_unequal_splits():
    received = torch.empty(sum(range(SIZE)), 3)
    dist.all_to_all_single(received, values(RANK, RANK * SIZE), [*range(SIZE)], [RANK] * SIZE)
    assert torch.equal(received, torch.cat([values(r, r * SIZE)[r * RANK :][:r] for r in range(SIZE)]))


def test_sparse_tensors_are_summed():
    dense = [values(rank, 5) * (torch.arange(5) < rank).view(5, 1) for rank in range(SIZE)]
    dist.all_reduce(tensor := dense[RANK].to_sparse(1))
    assert torch.equal(tensor.to_dense(), sum(dense))


def test_coalesced_and_object_collectives():
    tensors = [values(RANK), torch.tensor(RANK), values(RANK, 2)]
    with dist._coalescing_manager(device=torch.device("cpu")):
        for tensor in tensors:
            dist.all_reduce(tensor)
    assert [each.sum() for each in tensors[:2]] == [sum(values(r).sum() for r in range(SIZE)), sum(range(SIZE))]
    dist.all_gather_object(objects := [None] * SIZE, {"rank": "x" * RANK})
    assert objects == [{"rank": "x" * rank} for rank in range(SIZE)]


def test_tensors_stay_resizable_and_are_not_kept():
    dist.all_reduce(tensor := torch.ones(100), async_op=True).wait()
    dist.barrier()
    tensor.untyped_storage().resize_(0)
    kept = weakref.ref(tensor)
    del tensor
    gc.collect()
    assert kept() is None


def test_subgroups_keep_the_order_of_their_ranks():
    members = [LAST, 0]
    group = dist.new_group(members, sort_ranks=False)
    if RANK in members:
        dist.all_gather_single(order := torch.empty(2, dtype=torch.int64), torch.tensor([RANK]), group=group)
        assert order.tolist() == members


def test_two_groups_may_be_used_in_opposite_orders():
    groups = [dist.new_group(), dist.new_group()]
    tensors = [torch.ones(100_000), torch.ones(5)]
    works = [dist.all_reduce(tensors[i], group=groups[i], async_op=True) for i in (RANK % 2, 1 - RANK % 2)]
    assert all(work.wait() for work in works)
    assert [each[0] for each in tensors] == [SIZE, SIZE]


@needs_mpi
def test_work_completes_without_a_wait_and_outlives_its_handle():
    large = torch.full((1 << 20,), float(RANK))
    dist.isend(large.clone(), (RANK + 1) % SIZE, tag=7)
    works = [dist.irecv(large, (RANK - 1) % SIZE, tag=7), dist.all_reduce(torch.ones(1), async_op=True)]
    ended = threading.Semaphore(0)
    for work in works:
        work.get_future().add_done_callback(lambda _: ended.release())
    assert all(ended.acquire() for _ in works)
    assert all(work.is_completed() for work in works)
    assert large[-1] == (RANK - 1) % SIZE


def test_callbacks_may_wait_for_further_collectives():
    def double(future):
        return dist.all_reduce(future.value()[0], async_op=True).get_future().wait()[0]

    futures = []
    for number in range(30):
        work = dist.all_reduce(torch.full((10,), float(number)), async_op=True)
        if (number + RANK) % 3 == 0:  # so that the callback runs in this thread on some ranks
            work.wait()
        futures.append(work.get_future().then(double))
    assert [future.wait()[0] for future in futures] == [number * SIZE**2 for number in range(30)]


def test_messages_larger_than_a_c_int_use_a_derived_datatype(monkeypatch):
    monkeypatch.setattr(messages, "LARGEST_COUNT", 100)
    monkeypatch.setattr(large_messages, "LARGEST_COUNT", 100)
    sent = dist.isend(torch.arange(1001) + RANK, (RANK + 1) % SIZE)
    dist.recv(received := torch.empty(1001, dtype=torch.int64), (RANK - 1) % SIZE)
    sent.wait()
    assert torch.equal(received, torch.arange(1001) + (RANK - 1) % SIZE)


def test_different_calls_raise_the_same_error_on_all_ranks_and_the_group_survives():
    with pytest.raises(dist.DistBackendError, match="count") as raised:
        dist.all_reduce(torch.ones(3 + (RANK == LAST)))
    assert len(set(COMM.allgather(str(raised.value)))) == 1
    with pytest.raises(RuntimeError, match="count"):
        dist.all_reduce(torch.ones(3 + (RANK == LAST)), async_op=True).get_future().wait()
    dist.all_reduce(tensor := torch.ones(1))
    assert tensor == SIZE


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: dist.all_reduce(torch.ones(1, device="meta")), "CPU and CUDA tensors, got one on meta"),
        (lambda: dist.all_reduce(torch.ones(1).to(torch.float8_e5m2)), "cannot reduce torch.float8_e5m2"),
        (lambda: dist.broadcast(torch.ones(1).to_sparse(), 0), "does not support the layout"),
        (lambda: dist.broadcast(torch.ones(1), SIZE), f"rank {SIZE} is not in the group"),
        (lambda: dist.all_gather([torch.ones(1)], torch.ones(1)), f"each of the {SIZE} ranks, got 1"),
        (lambda: dist.all_gather_single(torch.ones(1), torch.ones(1)), f"must have {SIZE} times the elements"),
        (lambda: dist.all_to_all_single(torch.ones(1), torch.ones(1)), "cannot be split evenly"),
    ],
)
def test_bad_arguments_fail_at_the_call(call, message):
    with pytest.raises(RuntimeError, match=message):
        call()


@needs_mpi
def test_a_message_that_is_too_long_is_an_error():
    sent = dist.isend(torch.ones(3), (RANK + 1) % SIZE)
    with pytest.raises(dist.DistBackendError, match="the message is larger than the tensor"):
        dist.recv(torch.ones(2), (RANK - 1) % SIZE)
    sent.wait()


def with_short_timeout():
    group = dist.new_group()
    group.set_timeout(SHORT)
    return group


@pytest.mark.parametrize("call", ["blocking", "future", "receive", "monitored"])
def test_timeouts_name_the_missing_rank(call):
    group = with_short_timeout()
    calls = {
        "blocking": lambda: dist.all_reduce(torch.ones(1), group=group),
        "future": lambda: dist.all_reduce(torch.ones(1), group=group, async_op=True).get_future().wait(),
        "receive": lambda: dist.recv(torch.ones(1), 1, group=group),
        "monitored": group.monitored_barrier,
    }
    expected = r"(?s)Timed out after 0.2 s: .* ranks? 1.*test_backend_calls.py, line"
    if NODE_SIZE:  # Gloo has its own words for a message and for monitored_barrier
        expected = r"Rank 1 failed" if call == "monitored" else r"(?s)Timed out .* rank 1 .*test_backend_calls.py"
    if RANK == 0:
        with pytest.raises(RuntimeError, match=expected):
            calls[call]()
        if call != "receive":
            with pytest.raises(dist.DistBackendError, match="unusable after an error"):
                dist.barrier(group)
    COMM.Barrier()
    dist.destroy_process_group(group)


def test_a_wait_that_times_out_leaves_the_collective_running():
    tensor = torch.ones(1)
    if RANK == 0:
        work = dist.all_reduce(tensor, async_op=True)
        with pytest.raises(dist.DistBackendError, match="Timed out"):
            work.wait(SHORT)
    COMM.Barrier()
    work.wait() if RANK == 0 else dist.all_reduce(tensor)
    assert tensor == SIZE


def test_creating_a_group_times_out():
    if RANK == 0:
        with pytest.raises(dist.DistBackendError, match="rank 1 of the group did not arrive"):
            dist.new_group([0, 1], timeout=SHORT)
    else:
        dist.new_group([0])  # keeps PyTorch's count of groups equal on all ranks
    COMM.Barrier()


def test_a_rank_that_leaves_is_noticed_before_the_timeout(monkeypatch):
    monkeypatch.setattr(waiting, "SUSPECT_AFTER", 0.01)
    group = dist.new_group()
    dist.barrier(group)
    source = 0 if NODE_SIZE == 1 else RANK - 1  # in Gloo's ring, rank 1 waits for rank 2, which must not wait for it
    if RANK:
        with pytest.raises(
            dist.DistBackendError, match="but " if NODE_SIZE else f"but rank {RANK - 1} has closed the group"
        ):
            dist.barrier(group) if RANK == 1 else dist.recv(torch.ones(1), source, group=group)
    dist.destroy_process_group(group)


def test_destroyed_groups_are_freed():
    counts = []
    for _ in range(4):
        group = dist.new_group()
        dist.all_reduce(torch.ones(1), group=group, async_op=True)
        dist.destroy_process_group(group)
        counts.append((len(mpi_link._LINKS), sum(each.name == "hpcdist collectives" for each in threading.enumerate())))
    assert counts[-1] <= counts[0]


def programs_of(group):
    classes = calls_of(group.engine.link.comm).programs._classes
    return {each.program.name for known in classes.values() for each in known}


@needs_mpi
def test_options_choose_the_algorithm(shared_folder):
    table = shared_folder / "table.json"
    if RANK == 0:
        Selection((Rule(SIZE, 1, "float32", (Bracket(1 << 40, "tree", None),)),)).write(table)
    for options, name in (({"algorithm": "ring"}, "ring"), ({"selection": table}, "tree")):
        group = dist.new_group(pg_options=options)
        dist.all_reduce(tensor := torch.ones(10_000), group=group)
        assert tensor[-1] == SIZE
        assert f"allreduce by {name}, sum of float32" in programs_of(group)


@pytest.mark.parametrize("op", ["sum", "avg"])
def test_reproducible_groups_reduce_in_the_canonical_order(op):
    group = dist.new_group(pg_options={"algorithm": "reproducible"})
    how = {"op": getattr(dist.ReduceOp, op.upper()), "group": group}
    for count in (1, 1000):
        arrays = [each[:count] for each in canonical.values(SIZE, canonical.FLOATS[1], 0)]
        wanted, own = torch.from_numpy(canonical.expected(arrays, op)), torch.from_numpy(arrays[RANK])
        dist.all_reduce(everywhere := own.clone(), **how)
        dist.reduce(on_root := own.clone(), SIZE - 1, **how)
        dist.reduce_scatter_single(part := torch.empty(count), own.repeat(SIZE), **how)
        assert everywhere.equal(wanted)
        assert part.equal(wanted)
        assert on_root.equal(wanted if RANK == SIZE - 1 else own)
    dist.destroy_process_group(group)


@pytest.mark.parametrize(
    ("options", "message"),
    [({"algorithm": "rign"}, "rign"), ({"selection": "missing.json"}, "missing.json"), ({"fast": 1}, "keys from")],
)
def test_bad_options_are_refused(options, message):
    with pytest.raises(ValueError, match=f"{message}|without an MPI launcher" if NODE_SIZE else message):
        dist.new_group(pg_options=options)


@pytest.mark.skipif(torch.__version__ >= "2.14", reason="tests/gpu/pytorch has such groups")
@pytest.mark.parametrize("backend", ["cpu:hpcdist,cuda:gloo", "cuda:gloo,cpu:hpcdist"])
def test_a_second_backend_in_the_same_group_is_refused(backend):
    with pytest.raises(ValueError, match="cannot share a process group with another"):
        dist.new_group(backend=backend)


def test_pytorchs_function_changes_the_timeout():
    group = dist.new_group()
    set_timeout = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout
    set_timeout(timedelta(seconds=77), group)
    assert group.engine.timeout == 77
    dist.destroy_process_group(group)


@pytest.mark.parametrize("call", ["blocking", "async", pytest.param("send", marks=needs_mpi)])
def test_abort_ends_a_call_that_waits(call, monkeypatch):
    monkeypatch.setattr(waiting, "SUSPECT_AFTER", 0.01)
    group, tensor = dist.new_group(), torch.ones(1 << 20)
    calls = {
        "blocking": lambda: dist.all_reduce(tensor, group=group),
        "async": lambda: dist.all_reduce(tensor, group=group, async_op=True).wait(),
        "send": lambda: dist.send(tensor, 1, group=group),
    }
    if RANK == 0:
        aborting = threading.Timer(0.1, group.abort)  # the call must fail whether this comes before it or not
        aborting.start()
        with pytest.raises(dist.DistBackendError, match="aborted"):
            calls[call]()
        aborting.join()
    COMM.Barrier()
    if call == "send" and RANK == 1:  # MPI cannot cancel a send
        dist.irecv(tensor, 0, group=group)
    COMM.Barrier()
    dist.destroy_process_group(group)


@pytest.mark.parametrize("in_thread", [False, True])
def test_the_profiler_sees_collectives(in_thread):
    with torch.profiler.profile() as profile:
        work = dist.all_reduce(torch.ones(1), async_op=in_thread)
        while in_thread and not work.is_completed():  # a wait would run it in this thread
            time.sleep(0.001)
    assert "hpcdist:all_reduce" in {event.name for event in profile.events()}
