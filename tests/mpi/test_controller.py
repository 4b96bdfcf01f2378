"""Single-controller execution: rank 0 is the client that calls programs, and the other ranks run them."""

import gc
import random
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise

import numpy as np
import pytest
from support.waiting import eventually

from hpcdist import controller
from hpcdist.controller.host import Host
from hpcdist.controller.messages import Links, MessageKind
from hpcdist.controller.scheduler import POLICIES
from hpcdist.controller.start import attach
from hpcdist.errors import ArgumentError, HostError
from hpcdist.util.backoff import wait_until

pytestmark = [pytest.mark.mpi]


@controller.sharded
def double(x):
    return x * 2


@controller.sharded
def mix(x, y, factor):
    return {"sum": x + factor * y, "rows": x[::-1].copy()}


@controller.sharded(summed=True)
def total(x):
    return x.sum(0, keepdims=True)


@controller.sharded(like=np.add)
def divide(x, y):
    if (y == 0).any():
        raise ZeroDivisionError(f"{(y == 0).sum()} zeros")
    return x / y


@controller.sharded(like=np.int64)
def kept(x):
    """Return the number of arrays that the host stores."""
    gc.collect()  # collect the hosts of other tests
    (host,) = (each for each in gc.get_objects() if type(each) is Host)  # type() does not dereference weak proxies
    return np.full(1, len(host.shards))


@controller.sharded(like=np.copy)
def slow(x):
    time.sleep(0.02)
    return x + 1


def served(comm, program, **how):
    """Run a client program on rank 0 and broadcast its result."""
    return comm.bcast(controller.run(program, comm=comm, **how))


@pytest.mark.extra_ranks(2, 5)
def test_run_without_hosts_explains_how_to_start_more_ranks(comm):
    islands = comm.size
    with pytest.raises(ArgumentError, match=f"islands must be .* got {islands}. To start more ranks: hpcdist run"):
        controller.run(lambda client: None, islands, comm=comm)


@pytest.mark.extra_ranks(2, 5, 8)
@pytest.mark.mpi(min_size=2)
def test_arrays_round_trip_through_scatter_and_replicate(comm):

    def program(client):
        mesh = client.allocate(comm.size - 1)
        for array in (np.arange(7.0), np.zeros((0, 3), np.int8), np.eye(5) > 0, np.arange(6, dtype="D").reshape(1, 6)):
            for put in (client.scatter, client.replicate):
                there = put(array, mesh)
                assert there.shape == array.shape
                assert there.get().dtype == array.dtype
                np.testing.assert_array_equal(there, array)
        return True

    assert served(comm, program)


def steps_of(rng, slices):
    """Return the steps of a random program as (function kind, slice, factor)."""
    return [(rng.choice("dmt"), rng.choice(slices), rng.random()) for _ in range(rng.randint(1, 8))]


def on_hosts(steps, x, y):
    """Run the steps on sharded arrays."""
    for kind, part, factor in steps:
        if kind == "d":
            x, y = y, double.on(part)(x)
        elif kind == "m":
            x = mix.on(part)(x, y, factor)["sum"]
        else:
            y = total.on(part)(x)
    return x, y


def in_numpy(steps, x, y, shared_out):
    """Run the steps in NumPy; `shared_out` tells whether each of x and y is sharded or replicated."""
    for kind, part, factor in steps:
        if kind == "d":
            x, y = y, x * 2
            shared_out.reverse()
        elif kind == "m":
            x = x + factor * y
            shared_out[0] = any(shared_out)
        else:
            summands = 1 if shared_out[0] else len(part)
            y = x.sum(0, keepdims=True) * summands
            shared_out[1] = False
    return x, y


def work(client, rng, most):
    """Run random programs and single functions without waiting in between, and compare the results with NumPy."""
    slices = [client.allocate(rng.randint(1, most)) for _ in range(3)]
    steps = steps_of(rng, slices)
    one, other, shared_out = np.arange(1.0, 12.0).reshape(11, 1), np.arange(3.0).reshape(1, 3), [True, False]
    x, y = client.scatter(one, slices[0]), client.replicate(other, slices[1])
    whole = client.program(partial(on_hosts, steps))
    for _ in range(3):
        x, y = (whole if rng.random() < 0.7 else partial(on_hosts, steps))(x, y)
        one, other = in_numpy(steps, one, other, shared_out)
    np.testing.assert_allclose(x.get(), one)
    np.testing.assert_allclose(y.get(), other)
    return True


@pytest.mark.extra_ranks(2, 5, 8)
@pytest.mark.parametrize("policy", ["fifo", "share"])
@pytest.mark.mpi(min_size=2)
def test_random_programs_match_numpy(comm, policy):
    islands, rng = min(2, comm.size - 1), random.Random(comm.size)

    def program(client):
        return all(work(client, rng, (comm.size - 1) // islands) for _ in range(4))

    assert served(comm, program, islands=islands, policy=policy, ahead=3 if policy == "share" else None)


@pytest.mark.limit(300)
@pytest.mark.parametrize(
    "seeds",
    [
        range(5),
        pytest.param(range(5, 25), marks=pytest.mark.long),
        pytest.param(range(25, 105), marks=pytest.mark.soak),
    ],
    ids=len,
)
def test_concurrent_clients_on_several_islands_do_not_deadlock(comm, seeds):
    for seed in seeds:
        rng = random.Random(seed)
        islands = rng.randint(1, comm.size - 1)
        how = {"policy": rng.choice([*POLICIES]), "ahead": rng.choice([1, 2, 5])}

        def program(client, rng=rng, islands=islands):
            clients = [
                (client.new_client(rng.randint(1, 4)), random.Random(rng.random())) for _ in range(rng.randint(2, 4))
            ]
            with ThreadPoolExecutor(len(clients)) as pool:
                return all(pool.map(lambda each: work(*each, (comm.size - 1) // islands), clients))

        assert served(comm, program, islands=islands, **how)


def test_run_sends_one_short_message_per_island(comm, monkeypatch):
    """The message, including the arrays to free, has at most 80 bytes for any program length and device count."""
    sent = []
    plain = Links.send

    def program(client):
        for devices in (1, comm.size - 1):
            mesh = client.allocate(devices)
            x = client.scatter(np.zeros(10), mesh)

            def chain(x, mesh=mesh):
                for _ in range(50):
                    x = double.on(mesh)(x)
                return [x, x, x]

            call = client.program(chain)
            call(x)[0].get()
            monkeypatch.setattr(Links, "send", lambda *message: (sent.append(message[1:]), plain(*message))[1])
            for _ in range(10):
                x = call(x)[1]
            monkeypatch.undo()
            x.get()
            assert [kind for _, kind, _ in sent] == [MessageKind.RUN] * 10
            assert max(len(content) for _, _, content in sent) <= 80
            sent.clear()
        return True

    assert served(comm, program)


def test_hosts_free_arrays_that_the_client_drops(comm):
    def program(client):
        mesh = client.allocate(comm.size - 1)
        x = client.scatter(np.arange(12.0), mesh)
        for _ in range(600):  # more runs than the queue holds
            x = double.on(mesh)(x)
            double.on(mesh)(x)
        number = client.scatter(np.zeros(comm.size - 1), mesh)
        found = kept.on(mesh)(number).get()  # x, number and recent results that the next call frees
        return found.max() <= 6

    assert served(comm, program)


def test_host_error_reports_the_root_cause_and_both_tracebacks(comm):
    def program(client):
        mesh = client.allocate(comm.size - 1)
        x = client.scatter(np.ones(comm.size - 1), mesh)
        y = client.scatter(np.arange(comm.size - 1.0)[::-1].copy(), mesh)  # the last host gets a zero
        bad = divide.on(mesh)(x, y)  # THE CALL
        worse = divide.on(mesh)(bad, client.scatter(np.zeros(comm.size - 1), mesh))
        good = double.on(mesh)(x)
        with pytest.raises(HostError) as error:
            double.on(mesh)(worse).get()
        text = str(error.value)
        assert text.startswith(f"divide#0 of divide failed on rank {comm.size - 1}.\nThe client called it here:\n")
        assert "bad = divide.on(mesh)(x, y)  # THE CALL\n" in text
        assert f"On rank {comm.size - 1}:\nTraceback" in text
        assert 'in divide\n    raise ZeroDivisionError(f"{(y == 0).sum()} zeros")' in text
        assert text.endswith("ZeroDivisionError: 1 zeros")
        assert "hpcdist/controller" not in text
        return good.get().tolist() == [2] * (comm.size - 1)

    assert served(comm, program)


def test_unobserved_host_error_is_raised_at_shutdown(comm):
    def program(client):
        mesh = client.allocate(1)
        x = client.replicate(np.zeros(1), mesh)
        monkey = client.program(lambda x: divide.on(mesh)(double.on(mesh)(x), x))
        assert monkey is not None
        divide.on(mesh)(client.replicate(np.ones(1), mesh), x)

    if comm.rank == 0:
        with pytest.raises(HostError, match="ZeroDivisionError: 1 zeros"):
            controller.run(program, comm=comm)
    else:
        controller.run(program, comm=comm)


def test_client_exception_shuts_down_the_hosts(comm):
    def program(client):
        slow.on(client.allocate(1))(client.replicate(np.zeros(1), client.allocate(1)))
        raise KeyError("mine")

    if comm.rank == 0:
        with pytest.raises(KeyError, match="mine"):
            controller.run(program, comm=comm)
    else:
        controller.run(program, comm=comm)


def test_clients_in_threads_share_the_hosts(comm):
    def program(client):
        mesh = client.allocate(comm.size - 1)

        def work(number):
            mine = client.new_client(weight=number + 1)
            x = mine.scatter(np.full(5, float(number)), mesh)
            for _ in range(40):
                x = mix.on(mesh)(x, x, 0.0)["sum"]
                x = double.on(mesh)(x)
            return x.get().tolist() == [number * 2.0**40] * 5

        with ThreadPoolExecutor(4) as pool:
            return all(pool.map(work, range(4)))

    assert served(comm, program, policy="share", ahead=4)


def test_program_calls_do_not_block_the_client(comm, shared):
    gate = shared / "gate"

    @controller.sharded(like=np.copy)
    def gated(x):
        eventually(gate.exists)
        return x + 1

    def program(client):
        mesh = client.allocate(1)
        x = client.replicate(np.zeros(1), mesh)
        for _ in range(10):
            x = gated.on(mesh)(x)
        gate.touch()
        return x.get().tolist()

    assert served(comm, program) == [10]


@controller.sharded
def in_place(x):
    x += 1
    return x


@controller.sharded
def identity(x):
    return x


def test_function_arguments_are_read_only(comm):
    def program(client):
        mesh = client.allocate(comm.size - 1)
        x = client.scatter(np.ones(5), mesh)
        same = identity.on(mesh)(x)
        for array in (x, same, double.on(mesh)(x)):
            with pytest.raises(HostError, match="read-only"):
                in_place.on(mesh)(array).get()
        return x.get().tolist() == same.get().tolist() == [1] * 5

    assert served(comm, program)


def test_large_arrays_are_passed_without_copying(comm):
    """An array that is only read and returned keeps its address; only a move allocates memory."""

    def program(client):
        mesh = client.allocate(1)
        x = client.replicate(np.zeros(4 << 20), mesh)
        y = client.program(lambda x: where.on(mesh)(identity.on(mesh)(x)))(x)
        return y.get().tolist() == where.on(mesh)(x).get().tolist()

    assert served(comm, program)


@controller.sharded
def where(x):
    """Return the address of `x`."""
    return np.array([x.ctypes.data])


@controller.sharded(sized=False)
def positive(x):
    return x[x[:, 0] > 0]


@pytest.mark.extra_ranks(2, 5, 8)
@pytest.mark.mpi(min_size=2)
def test_output_size_can_depend_on_the_data(comm):

    def program(client):
        mesh = client.allocate(comm.size - 1)
        whole = np.random.default_rng(0).normal(size=(50, 2))
        for put in (client.scatter, client.replicate):
            x = put(whole, mesh)
            some = positive.on(mesh)(x)
            wanted = whole[whole[:, 0] > 0]
            assert some.shape == wanted.shape
            np.testing.assert_array_equal(double.on(mesh)(some), 2 * wanted)
            assert positive.on(mesh)(some).shape == wanted.shape
        with pytest.raises(ArgumentError, match="call it directly, not in a program"):
            client.program(lambda x: positive.on(mesh)(x))(x)
        return True

    assert served(comm, program)


def test_timeline_lists_functions_in_order_without_overlap(comm):
    def program(client):
        mesh = client.allocate(comm.size - 1)
        x = client.scatter(np.zeros(comm.size - 1), mesh)
        client.program(lambda x: slow.on(mesh)(double.on(mesh)(x)))(slow.on(mesh)(x)).wait()
        events = client.timeline()
        assert [event.start for event in events] == sorted(event.start for event in events)
        for rank in range(1, comm.size):
            mine = [event for event in events if event.rank == rank]
            assert [event.name for event in mine] == ["slow#0 of slow", "double#0 of <lambda>", "slow#1 of <lambda>"]
            assert all(one.end <= other.start for one, other in pairwise(mine))
            assert mine[0].end - mine[0].start >= 0.02
        return True

    assert served(comm, program)


def see_that_steps_are_right(client, one, other):
    """Return a function that runs several steps across two slices and checks the results."""
    step = client.program(lambda x: mix.on(one)(double.on(other)(x), x, 1.0)["sum"])
    held = [client.scatter(np.arange(5.0), one)]
    kept = client.replicate(np.eye(2), other)

    def go_on(count=10):
        wanted = held[0].get()
        for _ in range(count):
            held.append(step(held.pop()))
        np.testing.assert_array_equal(held[0], wanted * 3.0**count)
        np.testing.assert_array_equal(kept, np.eye(2))

    return go_on


def test_programs_continue_after_an_island_is_drained(comm):
    def program(client):
        go_on = see_that_steps_are_right(client, client.allocate(1, 0), client.allocate(1, 1))
        go_on()
        client.drain(0)
        go_on()
        assert [island.number for island in client.islands()] == [1]
        return True

    assert served(comm, program, islands=2)


def test_hosts_of_an_attached_job_work_with_the_original_hosts(comm, tmp_path):
    file = comm.bcast(tmp_path / "controller.json")
    job = comm.Split(comm.rank >= comm.size - 1)

    def program(client):
        wait_until(lambda: len(client.islands()) > 1)
        go_on = see_that_steps_are_right(client, client.allocate(1, 0), client.allocate(1, 1))
        go_on()
        assert all(work(client, random.Random(seed), 1) for seed in range(4))
        client.drain(0)
        go_on()
        return True

    found = controller.run(program, comm=job, file=file) if comm.rank < comm.size - 1 else attach(file, job)
    assert comm.bcast(found)
    job.Free()


@controller.sharded
def noise(x, seed):
    return np.random.default_rng(seed).random(x.shape)


@pytest.mark.mpi(min_size=3)
def test_get_refuses_copies_that_differ(comm):
    def main(client):
        devices = client.allocate(comm.size - 1)
        x = client.replicate(np.zeros(3), devices)
        with pytest.raises(HostError, match="differ between the devices"):
            double.on(devices)(noise.on(devices)(x, None)).get()
        return noise.on(devices)(x, 7).get()

    np.testing.assert_array_equal(served(comm, main), np.random.default_rng(7).random(3))


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize(("function", "factor"), [(double, 2), (positive, 1)], ids=["sized", "unsized"])
def test_a_transfer_refuses_copies_that_differ(comm, function, factor):
    def main(client):
        devices, other = client.allocate(comm.size - 1), client.allocate(1)
        x = client.replicate(np.zeros((3, 1)), devices)
        both = client.program(lambda x: double.on(other)(noise.on(devices)(x, None)))
        for call in (lambda: function.on(other)(noise.on(devices)(x, None)), lambda: both(x)):
            with pytest.raises(HostError, match="differ between the devices"):
                call().get()
        return function.on(other)(noise.on(devices)(x, 7)).get()

    np.testing.assert_array_equal(served(comm, main), factor * np.random.default_rng(7).random((3, 1)))
