"""Controller programs: all-reduce across islands, pipelines, shared models and host memory limits."""

import gc
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from threading import Event

import numpy as np
import pytest

from hpcdist import controller
from hpcdist.controller.host import Host
from hpcdist.errors import ArgumentError, HostError
from hpcdist.parallel.pipeline import schedules

pytestmark = pytest.mark.mpi(min_size=2)
MIB = 1 << 20


def slices_of(client, count):
    """Allocate `count` slices of unequal size, round-robin over the islands."""
    islands = (client.islands() * count)[:count]
    return [client.allocate(max(1, len(each.ranks) - number % 2), each.number) for number, each in enumerate(islands)]


@controller.sharded
def same(x):
    return x


@controller.sharded(like=np.copy)
def slow(x):
    time.sleep(0.01)
    return x + 1


def test_returned_input_survives_reuse_of_the_receive_buffer(comm):

    def program(client):
        one, other = client.allocate(1), client.allocate(1)
        there = [same.on(other)(client.scatter([float(number)], one)) for number in range(3)]
        assert [each.get()[0] for each in there[::-1]] == [2, 1, 0]

    controller.run(program, comm=comm)


RATE, OFFSETS, CACHE = 1.0, np.zeros(1), {}


def shifted(x):
    return x + OFFSETS + CACHE.setdefault("zero", 0)


@controller.sharded
def scaled(x):
    return RATE * shifted(x)


LIMIT, SETTINGS, TABLE = None, {}, None


def table():
    global TABLE
    if TABLE is None:
        TABLE = np.ones(1)
    return TABLE


@controller.sharded
def limited(x):
    y = np.clip(x * table(), 0, LIMIT) * SETTINGS.get("scale", 1)
    y[y < 0] = 0  # this does not make SETTINGS a cache
    return y


@pytest.mark.parametrize(
    ("settings", "change", "name"),
    [
        ({}, lambda: globals().update(LIMIT=1), "LIMIT"),
        ({}, lambda: SETTINGS.update(scale=2), "SETTINGS"),
        ({"scale": 1}, lambda: SETTINGS.update(scale=2), "SETTINGS"),
        ({"scale": 1}, lambda: SETTINGS.update(began=2), ""),
        ({}, table, ""),
    ],
)
def test_a_late_setting_is_refused_but_not_a_cache_or_an_unread_entry(comm, monkeypatch, settings, change, name):
    for variable, value in {"LIMIT": None, "SETTINGS": {**settings}, "TABLE": None}.items():
        monkeypatch.setitem(globals(), variable, value)

    def program(client):
        device = client.allocate(1)
        change()
        with pytest.raises(ArgumentError, match=f"reads {name},") if name else nullcontext():
            assert limited.on(device)(client.scatter([2.0], device)).get() == 2

    controller.run(program, comm=comm)


@pytest.mark.parametrize("way", ["scatter", "replicate"])
def test_masked_values_are_refused(comm, way):
    def program(client):
        send, device = getattr(client, way), client.allocate(1)
        assert send(np.ma.array([1.0, 2.0]), device).get().tolist() == [1, 2]
        masked = np.ma.array([1.0, 2.0], mask=[False, True])
        for array in (masked, [masked, masked]):
            with pytest.raises(ArgumentError, match="has masked values"):
                send(array, device)

    controller.run(program, comm=comm)


@pytest.mark.parametrize("name", ["RATE", "OFFSETS"])
def test_a_global_that_only_the_client_has_changed_is_refused(comm, monkeypatch, name):
    monkeypatch.setitem(globals(), "OFFSETS", np.zeros(1))
    monkeypatch.setitem(globals(), "CACHE", {})

    def program(client):
        device = client.allocate(1)
        x = client.scatter([2.0], device)
        assert shifted(2.0) == scaled.on(device)(x).get() == 2
        monkeypatch.setitem(globals(), "RATE", 5.0) if name == "RATE" else OFFSETS.fill(3)
        with pytest.raises(ArgumentError, match=f"reads {name}, which the client has changed"):
            scaled.on(device)(x)
        assert controller.sharded(lambda x: RATE * x + OFFSETS).on(device)(x).get() == 2 * RATE + OFFSETS

    controller.run(program, comm=comm)


# --- all-reduce and pipelines ---


@pytest.mark.extra_ranks(2, 5, 8)
@pytest.mark.parametrize("count", [1, 2, 3])
def test_allreduce_reaches_all_devices_of_all_slices(comm, count):
    def program(client):
        slices, draw = slices_of(client, count), np.random.default_rng(count)
        for shapes in ({"w": (7, 3), "b": (1,)}, {"one": (1,)}, {"none": (0, 2), "two": (2,)}):
            given = [{name: draw.integers(999, size=(len(each), *shapes[name])) for name in shapes} for each in slices]
            there = [
                {name: client.scatter(np.concatenate(x), devices) for name, x in each.items()}
                for each, devices in zip(given, slices, strict=True)
            ]
            for sums, devices in zip(controller.allreduce(there), slices, strict=True):
                for name, x in sums.items():
                    assert x.spec.form.layout.ranks == devices.devices
                    for device in devices:
                        np.testing.assert_array_equal(same.on(device)(x), sum(each[name].sum(0) for each in given))

    controller.run(program, comm=comm, islands=max(1, (comm.size - 1) // 2))


@controller.sharded
def forward(weights, x):
    y = np.tanh(x @ weights["w"] + weights["b"])
    return y, (x, y)


@controller.sharded
def by_input(weights, kept, dy):
    return (dy * (1 - kept[1] ** 2)) @ weights["w"].T


@controller.sharded
def by_weights(weights, kept, dy):
    dz = dy * (1 - kept[1] ** 2)
    return {"w": kept[0].T @ dz, "b": dz.sum(0)}


@controller.sharded
def squares(y, target):
    return ((y - target) ** 2).sum(1) / 2, y - target


def on_one_rank(weights, x, target):
    kept, gradients = [], []
    for each in weights:
        x, its = forward.function(each, x)
        kept.append(its)
    losses, dy = squares.function(x, target)
    for each, its in zip(weights[::-1], kept[::-1], strict=True):
        gradients.insert(0, by_weights.function(each, its, dy))
        dy = by_input.function(each, its, dy)
    return losses, gradients


@pytest.mark.sampled
@pytest.mark.extra_ranks(2, 5, 8)
@pytest.mark.parametrize("schedule", schedules.NAMES)
def test_pipeline_across_islands_matches_a_single_rank(comm, schedule):
    ranks, draw = 2 if comm.size < 5 else 4, np.random.default_rng(0)
    depth = schedules.make(schedule, ranks, 8).depth
    weights = [{"w": draw.normal(size=(2 + at, 3 + at)), "b": draw.normal(size=3 + at)} for at in range(depth)]

    def program(client):
        slices, stages = slices_of(client, ranks), [controller.Stage(forward, by_input, by_weights)] * depth
        step = client.program(controller.Pipeline(stages, squares, slices, schedule))
        there = [{name: client.replicate(x, slices[0]) for name, x in each.items()} for each in weights]
        for _ in range(2):
            data = draw.normal(size=(40, 2)), draw.normal(size=(40, 2 + depth))
            losses, gradients = step(
                there, *([client.scatter(x, slices[0]) for x in np.split(each, 8)] for each in data)
            )
            right, wanted = on_one_rank(weights, *data)
            np.testing.assert_allclose(np.concatenate(losses), right)
            for found, each in zip(gradients, wanted, strict=True):
                np.testing.assert_allclose(found["w"], each["w"])
                np.testing.assert_allclose(found["b"], each["b"])

    controller.run(program, comm=comm, islands=min(2, comm.size - 1), policy="share" if len(schedule) % 2 else "fifo")


# --- several clients ---


def test_client_can_use_a_pending_result_of_another_client(comm):
    """The dependency is respected although the consuming client has the higher priority."""

    def program(client):
        devices, urgent = client.allocate(1), client.new_client(weight=9)
        x = client.scatter([0.0], devices)
        for _ in range(5):
            x = slow.on(devices)(x)
        assert urgent.program(lambda x: slow.on(devices)(x))(x).get() == 6

    controller.run(program, comm=comm, policy="priority", ahead=1)


@controller.sharded
def embed(weights, x):
    return x @ weights


@controller.sharded(like=np.copy)
def fail(x):
    raise ValueError("no examples")


@pytest.mark.extra_ranks(2, 5, 8)
def test_requests_of_several_clients_are_batched_into_one_run(comm):
    weights = np.arange(6.0).reshape(2, 3)

    def program(client):
        devices = client.allocate(comm.size - 1)
        model = controller.Batched(client, embed.on(devices), client.replicate(weights, devices), most=4, window=60)

        def work(number):
            with client.new_client() as own:
                mine = own.allocate(1)
                with pytest.raises(HostError, match="no examples"):
                    model(fail.on(mine)(own.scatter(np.ones((1, 2)), mine)))
                for step in range(3):
                    x = np.random.default_rng([number, step]).normal(size=(number * 3, 2))
                    y = model(own.scatter(x, mine))
                    assert y.client is own
                    np.testing.assert_allclose(y, x @ weights)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(work, range(4)))
        assert sum(event.name.startswith("embed") for event in client.timeline()) == 3 * len(devices)

    controller.run(program, comm=comm, policy="share")


def test_partial_batch_runs_after_the_window_and_invalid_requests_fail_alone(comm):
    def program(client):
        devices = client.allocate(1)
        model = controller.Batched(client, embed.on(devices), client.replicate(np.eye(2), devices), window=0.05)
        with ThreadPoolExecutor(3) as pool:
            right, *wrong = (pool.submit(model, client.scatter(np.ones((1, size)), devices)) for size in (2, 3, 3))
        assert right.result().get().tolist() == [[1, 1]]
        assert all(isinstance(each.exception(), ArgumentError) for each in wrong)

    controller.run(program, comm=comm)


@controller.sharded(like=lambda x: np.zeros(2, int))
def inventory(x):
    """Return the numbers of arrays and programs that the host stores."""
    gc.collect()  # collect the hosts of other tests
    (host,) = (each for each in gc.get_objects() if type(each) is Host)
    return np.array([len(host.shards), len(host._programs)])


def test_resources_of_a_failed_client_are_freed(comm):
    def program(client):
        devices, left = client.allocate(1), []
        x = client.scatter([0.0], devices)
        before = inventory.on(devices)(x).get().tolist(), client.islands()

        def doomed():
            with client.new_client() as own:
                left.append(own.scatter(np.zeros(MIB // 8), own.allocate(1)))
                left.append(slow.on(devices)(left[0]))
                raise KeyError

        for _ in range(5):  # five clients together would exceed the memory limit
            left.clear()
            with pytest.raises(KeyError):
                doomed()
        assert (inventory.on(devices)(x).get().tolist(), client.islands()) == before
        for use in (np.asarray, slow.on(devices), client.program(lambda x: same.on(devices)(x))):
            with pytest.raises(ArgumentError, match="the client is closed and its arrays were freed"):
                use(left[1])

    controller.run(program, comm=comm, memory=4 * MIB + 1000)


# --- memory ---


@controller.sharded(like=np.copy)
def peak(x):
    """Toggle memory tracing and return the host's peak usage in bytes since the previous call."""
    most = tracemalloc.get_traced_memory()[1]
    (tracemalloc.stop if tracemalloc.is_tracing() else tracemalloc.start)()
    return np.full(1, float(most))


def test_memory_limit_applies_backpressure_to_a_fast_client(comm):
    def program(client):
        devices = client.allocate(1)
        token = client.scatter([0.0], devices)
        chain = client.program(lambda x: slow.on(devices)(slow.on(devices)(slow.on(devices)(x))))
        chain(client.scatter(np.zeros(MIB // 8), devices))  # the first run maps pages that are never touched
        peak.on(devices)(token).wait()
        for number in range(20):
            y = chain(client.scatter(np.full(MIB // 8, float(number)), devices))
        y.wait()
        assert 3 * MIB < peak.on(devices)(token).get() < 6 * MIB
        assert (y.get() == 22).all()

    controller.run(program, comm=comm, memory=6 * MIB)


def test_small_memory_requests_do_not_starve_a_large_one(comm):
    def program(client):
        devices, started, admitted = client.allocate(1), Event(), Event()

        def small():
            """Keep the host's memory nearly full, by asking for each part that is freed."""
            with client.new_client() as own:
                for number in range(3000):
                    slow.on(devices)(own.scatter(np.zeros(MIB // 16), devices))
                    if number == 20:
                        started.set()
                    if admitted.is_set():
                        return True
            return False

        with ThreadPoolExecutor() as pool:
            was_still_asking = pool.submit(small)
            started.wait()
            client.scatter(np.zeros(4 * MIB // 8), devices)
            admitted.set()
            assert was_still_asking.result()

    controller.run(program, comm=comm, memory=6 * MIB)


def test_exceeding_the_memory_limit_raises_and_preserves_existing_arrays(comm):
    def program(client):
        devices = client.allocate(1)
        x, other = (client.scatter(np.zeros(MIB // 8), devices) for _ in range(2))
        with pytest.raises(MemoryError, match="slow needs 1 MiB on rank 1, where 2 MiB of 2 MiB are in use: delete"):
            slow.on(devices)(x)
        with pytest.raises(MemoryError, match=r"an array of shape \(1,\) needs 8 B on rank 1"):
            client.scatter([0.0], devices)
        del other
        for _ in range(4):
            x = slow.on(devices)(x)
        assert (x.get() == 4).all()

    controller.run(program, comm=comm, memory=2 * MIB)
    with pytest.raises(ArgumentError, match="memory must be a positive integer"):
        controller.run(program, comm=comm, memory="1GiB")
