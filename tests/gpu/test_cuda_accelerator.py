"""Tests of the CUDA backend of hpcdist.device: stream ordering, memory kinds and CUDA IPC."""

import itertools
import multiprocessing
import os
import threading
import time
from dataclasses import replace

import numpy as np
import pytest
from gpus import cupy, slow
from support.buffers import bits, bits_of_numbers, special
from support.kernel_references import averaged, combined

from hpcdist.device import Share, accelerator_of, driver, problem_with
from hpcdist.device.cuda import accelerator, identity
from hpcdist.device.ipc_handles import IpcAllocation
from hpcdist.kernels.reduce import DTYPES, OPS
from hpcdist.tools.doctor.aware import singleton_environment


def numbers(dtype, count=1000, seed=0):
    if DTYPES[dtype].kind == "i":
        return np.random.default_rng(seed).integers(-1000, 1000, count).astype(DTYPES[dtype])
    with np.errstate(invalid="ignore"):  # casting a signalling NaN warns
        return special(1, count, dtype, seed)[0]


# ---- arrays


@pytest.mark.parametrize("dtype", DTYPES)
def test_put_and_get_round_trip(gpu, dtype):
    values = numbers(dtype).reshape(20, 50)
    there = gpu.put(values)
    assert there.shape == (20, 50)
    assert there.dtype == DTYPES[dtype]
    assert accelerator_of(there) is gpu
    assert problem_with("x", there, True) is None
    np.testing.assert_array_equal(bits(gpu.get(there)), bits(values))


def test_a_device_has_one_identity_in_all_processes(gpu):
    assert gpu.identity.startswith(cupy.cuda.Device(gpu.number).pci_bus_id)
    assert gpu.unreachable(gpu.identity) is None


@pytest.mark.usefixtures("selects_other_gpus")
def test_invalid_arrays_are_rejected(gpu):
    x = cupy.zeros((4, 6), cupy.float32)
    assert "is not contiguous" in problem_with("x", x[:, ::2], True)
    if cupy.cuda.runtime.getDeviceCount() > 1:
        with cupy.cuda.Device((gpu.number + 1) % cupy.cuda.runtime.getDeviceCount()):
            assert f"call cupy.cuda.Device({gpu.number}).use() first" in problem_with("x", x, True)
    assert "is a Other" in problem_with("x", x.view(type=type("Other", (cupy.ndarray,), {})), True)


def test_buffers_are_ipc_shareable_regardless_of_the_cupy_allocator(gpu):
    before = cupy.cuda.get_allocator()
    cupy.cuda.set_allocator(cupy.cuda.malloc_async)
    try:
        assert gpu.unshareable(gpu.empty(100, np.float32)) is None
        assert "stream-ordered pool" in gpu.unshareable(cupy.zeros(100, cupy.float32))
    finally:
        cupy.cuda.set_allocator(before)


# ---- stream ordering


def test_event_completes_only_after_earlier_work(gpu):
    stream = gpu.stream()
    slow(stream)
    event = stream.record()
    assert not event.done()
    event.wait()
    assert event.done()


def test_streams_do_not_synchronize_implicitly(gpu):
    slow(gpu.current())
    late = gpu.current().record()
    stream = gpu.stream()
    stream.record().wait()
    assert not late.done()
    late.wait()


@pytest.mark.parametrize("producer", ["current", "other"])
def test_copy_that_follows_a_slow_kernel_sees_its_result(gpu, producer):
    x, back = gpu.put(np.zeros(1000, np.float32)), gpu.pinned(1000, np.float32)
    back[...] = -1
    first, second = gpu.current() if producer == "current" else gpu.stream(), gpu.stream()
    with first.raw:
        x += 0  # compiles it
    slow(first)
    with first.raw:
        x += 1
    second.follow(first.record())
    second.copy(back, x)
    done = second.record()
    assert not done.done()
    assert (back == -1).all()
    done.wait()
    assert (back == 1).all()


def test_copies_are_asynchronous(gpu):
    stream, there = gpu.stream(), gpu.empty(1 << 22, np.float32)
    host = gpu.pinned(1 << 22, np.float32)
    slow(stream)
    began = time.perf_counter()
    stream.copy(there, host)
    stream.copy(host, there)
    event = stream.record()
    assert not event.done(), f"two copies took {time.perf_counter() - began} s"
    event.wait()


def test_work_can_be_submitted_from_another_thread(gpu):
    source, target = gpu.put(np.arange(100.0)), gpu.empty(100, np.float64)

    def work():
        stream = gpu.stream()
        stream.combine("sum", [target], [source, source, source])
        stream.record().wait()

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    np.testing.assert_array_equal(gpu.get(target), 3 * np.arange(100.0))


def test_current_stream_is_the_current_cupy_stream(gpu):
    assert gpu.current().raw == cupy.cuda.get_current_stream()
    with cupy.cuda.Stream(non_blocking=True) as mine:
        assert gpu.current().raw.ptr == mine.ptr
        gpu.current().record().wait()
    with cupy.cuda.Stream.ptds:
        gpu.current().record().wait()


# ---- copies and reductions


@pytest.mark.parametrize("count", [0, 1, 7, 100_000])
def test_copies_between_all_kinds_of_memory(gpu, count):
    stream, values = gpu.stream(), np.random.default_rng(count).integers(0, 256, count).astype(np.uint8)
    host, back = (gpu.pinned(count, np.uint8) for _ in range(2))
    one, two = (gpu.empty(count, np.uint8) for _ in range(2))
    host[...] = values
    for target, source in ((one, host), (two, one), (back, two)):
        stream.copy(target, source)
    stream.record().wait()
    np.testing.assert_array_equal(back, values)


def test_pageable_memory_is_refused(gpu):
    there = gpu.empty(8, np.float32)
    for call in (
        lambda: gpu.stream().copy(there, np.zeros(8, np.float32)),
        lambda: gpu.stream().combine("sum", [there], [there, np.zeros(8, np.float32)]),
    ):
        with pytest.raises(ValueError, match="is in host memory that is not page-locked"):
            call()


@pytest.mark.limit(600)
@pytest.mark.parametrize(("targets", "sources"), [(1, 1), (1, 2), (1, 16), (2, 2), (8, 8), (64, 64)])
@pytest.mark.parametrize("dtype", DTYPES)
def test_combine_matches_the_numpy_reference_bitwise(gpu, dtype, targets, sources):
    stream = gpu.stream()
    for op, count in itertools.product(OPS, (1, 777, 40_000)):
        rows = [numbers(dtype, count, seed) for seed in range(sources)]
        there = [gpu.put(row) for row in rows]
        for odd in range(1, sources, 2):
            there[odd] = gpu.pinned(count, DTYPES[dtype])
            there[odd][...] = rows[odd]
        into = [there[0], *(gpu.empty(count, DTYPES[dtype]) for _ in range(targets - 1))]
        stream.follow(gpu.current().record())
        stream.combine(op, into, there)
        stream.record().wait()
        wanted = combined("sum" if op == "avg" else op, rows)
        for array in into:
            np.testing.assert_array_equal(bits_of_numbers(gpu.get(array)), bits_of_numbers(wanted))


@pytest.mark.parametrize("dtype", [name for name, dtype in DTYPES.items() if dtype.kind != "i"])
@pytest.mark.parametrize("size", [1, 3, 1000])
def test_average_matches_the_numpy_reference_bitwise(gpu, dtype, size):
    total = numbers(dtype)
    there = gpu.put(total)
    stream = gpu.stream()
    stream.average(there, there, size)
    stream.record().wait()
    np.testing.assert_array_equal(bits_of_numbers(gpu.get(there)), bits_of_numbers(averaged(total, size, total.dtype)))


def test_kernel_launch_does_not_copy_a_pointer_table(gpu):
    """A launch that copied a pointer table would block on the stream, or on a copy in it."""
    stream, arrays = gpu.stream(), [gpu.put(np.ones(8, np.float32)) for _ in range(3)]
    stream.combine("sum", arrays, arrays)  # compiles it
    slow(stream)
    for _ in range(20):
        stream.combine("sum", arrays, arrays)
    assert not stream.record().done()
    stream.record().wait()


# ---- CUDA IPC

STEPS = 60  # seconds that a process waits for the other


def peer(pipe, number):
    """Run the second process: open each buffer received, double it in place, and reply with its earlier contents."""
    try:
        gpu = accelerator(number)
        stream, arrays = gpu.stream(), {}
        while (order := pipe.recv()) is not None:
            name, share, dtype = order
            arrays[name] = gpu.opened(share, dtype)
            stream.follow(gpu.current().record())
            seen = gpu.get(arrays[name])
            stream.combine("sum", [arrays[name]], [arrays[name]] * 2)
            stream.record().wait()
            pipe.send((seen, len({array.data.mem.ptr for array in arrays.values()}), gpu.unshareable(arrays[name])))
        arrays.clear()
        gpu.close()
        pipe.send("closed")
    except Exception as error:
        pipe.send(error)


@pytest.fixture
def other(gpu, monkeypatch):
    for name in set(os.environ) - set(singleton_environment(os.environ)):  # the child is not a rank of this job
        monkeypatch.delenv(name)
    context = multiprocessing.get_context("spawn")
    mine, theirs = context.Pipe()
    process = context.Process(target=peer, args=(theirs, gpu.number))
    process.start()

    def ask(*order):
        mine.send(order if order else None)
        assert mine.poll(STEPS), "the other process does not answer"
        answer = mine.recv()
        if isinstance(answer, Exception):
            raise answer
        return answer

    yield ask
    process.terminate()
    process.join()


@pytest.mark.limit(300)
def test_another_process_reads_and_writes_this_memory(gpu, other):
    blocks = [gpu.put(np.arange(1000, dtype=np.float32) + 1000 * block) for block in range(4)]  # of one allocation
    for block, array in enumerate(blocks):
        part = array[block : 900 + block]
        before = gpu.get(part)
        seen, _, closed = other(block, gpu.share(part), np.float32)
        np.testing.assert_array_equal(seen, before)
        np.testing.assert_array_equal(gpu.get(part), 2 * before)
        assert gpu.get(array)[-1] == 1000 * block + 999
        assert closed == "it is memory of another process"
    assert other() == "closed"


@pytest.mark.limit(300)
def test_memory_reallocated_at_the_same_address_is_reopened(gpu, other):
    for turn in range(5):
        memory = cupy.cuda.Memory(1 << 22)  # its own cudaMalloc, mostly at the same address
        array = cupy.ndarray((1 << 20,), np.float32, cupy.cuda.MemoryPointer(memory, 0))
        array[...] = turn
        cupy.cuda.Device().synchronize()
        seen, _, _ = other("x", gpu.share(array), np.float32)
        assert (seen == turn).all()
        del array, memory


@pytest.mark.limit(300)
def test_memory_is_reopened_after_its_last_array_is_released(gpu, other):
    """The second process drops the array stored under a name when it opens the next one with that name."""
    arrays = [gpu.put(np.full(1 << 20, value, np.float32)) for value in (1, 2)]
    for array in arrays * 3:
        before = gpu.get(array)
        seen, _, _ = other("x", gpu.share(array), np.float32)
        np.testing.assert_array_equal(seen, before)


def test_opening_memory_of_the_same_process_returns_a_view(gpu):
    array = gpu.put(np.arange(10.0))
    view = gpu.opened(gpu.share(array[3:]), np.float64)
    assert view.data.ptr == array.data.ptr + 24
    np.testing.assert_array_equal(gpu.get(view), np.arange(3.0, 10.0))


def test_empty_array_can_be_shared_and_opened(gpu):
    assert gpu.share(gpu.empty(0, np.float32)) == Share(b"", 0, 0)
    assert gpu.opened(Share(b"", 0, 0), np.float32).size == 0


@pytest.mark.parametrize("kind", ["malloc_async", "malloc_managed"])
def test_memory_that_ipc_cannot_share_is_refused(gpu, kind):
    memory = getattr(cupy.cuda, kind)(1024)
    array = cupy.ndarray((256,), np.float32, memory)
    text = {"malloc_async": "it is memory of a stream-ordered pool", "malloc_managed": "it is managed memory"}[kind]
    assert gpu.unshareable(array).startswith(text)
    with pytest.raises(ValueError, match=text):
        gpu.share(array)


def test_invalid_copies_are_rejected(gpu):
    stream, there = gpu.stream(), gpu.empty(8, np.float32)
    for target, source, text in (
        (there, there[:4], "must have the same size, got 16 and 32 bytes"),
        (there[:4], there[::2], r"source of shape \(4,\) is not contiguous"),
        (there, np.zeros(8, np.float32), "source is in host memory that is not page-locked; allocate it with pinned()"),
        (np.zeros(8, np.float32), there, "target is in host memory that is not page-locked"),
    ):
        with pytest.raises(ValueError, match=text):
            stream.copy(target, source)


def test_invalid_combine_arguments_are_rejected(gpu):
    x, stream = gpu.empty(8, np.float32), gpu.stream()
    for targets, sources, text in (
        ([x], [x, x[:4]], r"same size and dtype, got \[\(4, 'float32'\), \(8, 'float32'\)\]"),
        ([x], [x, gpu.empty(8, np.int32)], "int32"),
        ([x], [], "there are 0 sources; a kernel takes from 1 to 64"),
        ([x], [x] * 65, "there are 65 sources; a kernel takes from 1 to 64"),
        ([], [], "same size and dtype"),
        ([x], [x, np.zeros(8, np.float32)], r"sources\[1\] is in host memory that is not page-locked"),
    ):
        with pytest.raises(ValueError, match=text):
            stream.combine("sum", targets, sources)
    with pytest.raises(ValueError, match="no kernel for 'mean'"):
        stream.combine("mean", [x], [x, x])


def foreign(gpu, **changes):
    """Return a handle that looks as if another process had shared it."""
    share = gpu.share(gpu.put(np.arange(7.0)))
    theirs = replace(IpcAllocation.unpack(share.allocation), process=b"another process.", **changes)
    return replace(share, allocation=theirs.pack())


def test_failed_ipc_open_reports_the_reason(gpu):
    with pytest.raises(ValueError, match="55 bytes is not a multiple of the item size, 8"):
        gpu.opened(replace(foreign(gpu), nbytes=55), np.float64)
    with pytest.raises(ValueError, match=r"IPC handle must have at least \d+ bytes, got 5"):
        gpu.opened(replace(foreign(gpu), allocation=b"never"), np.float64)
    with pytest.raises(RuntimeError, match=r"cannot open memory of another process .* With --gpus-per-task"):
        gpu.opened(foreign(gpu), np.float64)


def test_already_mapped_error_is_retried_once(gpu, monkeypatch):
    tries = []

    def refuse(handle):
        tries.append(handle)
        return 208, 0

    monkeypatch.setattr(driver, "open_handle", refuse)
    with pytest.raises(RuntimeError, match="cudaErrorAlreadyMapped"):
        gpu.opened(foreign(gpu), np.float64)
    assert len(tries) == 2


def test_peer_access_is_checked_before_opening_memory_of_another_gpu(gpu, monkeypatch):
    other = next((each for each in gpu.visible if each != gpu.identity), None) or pytest.skip("needs two GPUs")
    monkeypatch.setattr(cupy.cuda.runtime, "deviceCanAccessPeer", lambda *gpus: 0)
    with pytest.raises(RuntimeError, match=f"cannot read the memory of GPU {other}; `nvidia-smi"):
        gpu.opened(foreign(gpu, device=other), np.float64)
    assert gpu.unreachable("0000:FF:00.0") is None  # not visible to this process


def test_identity_of_a_mig_instance_includes_its_uuid(gpu, monkeypatch):
    monkeypatch.setattr(cupy.cuda.runtime, "getDeviceProperties", lambda number: {"name": b"NVIDIA A100 MIG 3g.20gb"})
    monkeypatch.setattr(driver, "unique_name", lambda number: f"uuid-{number}")
    assert identity(cupy, 0) == f"{cupy.cuda.Device(0).pci_bus_id}/uuid-0"
