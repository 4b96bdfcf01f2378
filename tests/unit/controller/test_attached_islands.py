"""Islands that attach, are drained and fail while programs run. Each island is a thread with its own communicator."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import HostError, controller
from hpcdist.collectives.run import lifecycle
from hpcdist.controller import start
from hpcdist.controller.attach import DRAIN, reach
from hpcdist.errors import ArgumentError
from hpcdist.util.backoff import wait_until

DOOMED = set()  # threads that die on their next function call
is_doomed = DOOMED.__contains__  # the client would refuse a changed global, although these hosts share it
GATE = threading.Semaphore(0)


class Killed(BaseException):
    """Simulates a kill: hosts do not catch this exception."""


def mortal(function):
    """Make a sharded function that kills the calling host if it is in DOOMED."""

    def call(x, *rest):
        if is_doomed(threading.get_ident()):
            raise Killed
        return function(x, *rest)

    call.__qualname__, call.__module__ = function.__qualname__, function.__module__
    return controller.sharded(call, like=function)


@mortal
def double(x):
    return x * 2


@mortal
def add(x, y):
    return x + y


@mortal
def slow(x):
    time.sleep(0.02)
    return x + 1


@controller.sharded(like=np.int64)
def thread(x):
    return np.full(1, threading.get_ident())


@controller.sharded(like=np.int64)
def die_at_the_gate(x):
    GATE.acquire()
    raise Killed


class Preempted:
    """A lock that runs a callback before each acquisition, as if another thread had acquired it first."""

    def __init__(self, lock, meanwhile):
        self.lock, self.meanwhile = lock, meanwhile

    def __enter__(self):
        if not self.lock._is_owned():
            self.meanwhile()
        self.lock.acquire()

    def __exit__(self, *exception):
        self.lock.release()


class Islands:
    """Starts islands of one host each."""

    def __init__(self, file):
        self.file, self.threads = file, []

    def attach(self):
        self.threads.append(threading.Thread(target=self._serve, args=(MPI.COMM_SELF.Dup(),)))
        self.threads[-1].start()

    def _serve(self, comm):
        try:
            start.attach(self.file, comm)
        except Killed:
            lifecycle._IN_FLIGHT.clear()  # as process exit would; otherwise the watchdog waits for it
        finally:
            DOOMED.discard(threading.get_ident())  # a later thread may reuse this identifier

    def run(self, program, count=2, **how):
        """Run `program` with `count` initial islands and return its result."""
        for _ in range(count):
            self.attach()
        try:
            return controller.run(program, count, comm=MPI.COMM_SELF.Dup(), file=self.file, **how)
        finally:
            for each in self.threads:
                each.join()


@pytest.fixture
def islands(tmp_path):
    return Islands(tmp_path / "controller.json")


def kill(client, island):
    """Make the island's host die on its next function call, and return its rank."""
    devices = client.allocate(1, island)
    (ident,) = thread.on(devices)(client.scatter(np.zeros(1), devices)).get()
    rank = client.dispatcher.resources.rank_of[devices.devices[0]]
    client.release(devices)
    DOOMED.add(int(ident))
    return rank


def see_that_it_is_a_loss(error):
    if "lost" not in str(error) and "gone" not in str(error):
        raise error


def numbers(client):
    return [each.number for each in client.islands()]


def test_program_on_two_islands_matches_the_serial_result(islands):
    def main(client):
        one, other = client.allocate(1, 0), client.allocate(1, 1)

        @client.program
        def step(x, y):
            z = add.on(other)(double.on(one)(x), y)
            return z, add.on(one)(z, x)

        x, y = client.scatter(np.arange(6.0).reshape(2, 3), one), client.replicate(np.ones((2, 3)), other)
        for _ in range(20):
            x, y = step(x, y)
        return x.get(), y.get()

    x, y = np.arange(6.0).reshape(2, 3), np.ones((2, 3))
    for _ in range(20):
        x, y = 2 * x + y, 3 * x + y
    np.testing.assert_array_equal(islands.run(main), (x, y))


def test_newly_attached_island_can_be_used(islands):
    def main(client):
        x = client.scatter(np.zeros(1), client.allocate(1))
        with pytest.raises(ArgumentError, match="island must be between 0 and 0, got 1"):
            client.allocate(1, 1)
        islands.attach()
        while len(client.islands()) < 2:
            x = double.on(client.allocate(1, 0))(x)
            x.get()
        return thread.on(client.allocate(1))(x).get() != thread.on(client.allocate(1, 0))(x).get()

    assert islands.run(main, 1)


def test_draining_an_island_is_transparent_to_the_client(islands):
    def main(client):
        one, other = client.allocate(1, 0), client.allocate(1, 1)
        x, kept = client.scatter(np.zeros(3), one), client.scatter(np.arange(5), one)
        step = client.program(lambda x: slow.on(one)(slow.on(other)(x)))
        for _ in range(5):
            x = step(x)
        assert reach(islands.file, DRAIN, 0, island=0)[1] == ""
        assert numbers(client) == [1]
        wait_until(lambda: not all(each.is_alive() for each in islands.threads))
        for _ in range(5):
            x = step(x)
        assert kept.get().tolist() == [0, 1, 2, 3, 4]
        assert double.on(one)(kept).get().tolist() == [0, 2, 4, 6, 8]
        return x.get().tolist()

    assert islands.run(main) == [20, 20, 20]


def test_array_of_a_closed_client_is_not_migrated(islands):
    def main(client):
        devices = client.allocate(1, 0)
        with client.new_client() as own:
            gone = own.scatter(np.ones(1), devices)
        client.drain(0)
        with pytest.raises(ArgumentError, match="the client is closed"):
            add.on(devices)(client.scatter(np.ones(1), devices), gone)

    islands.run(main)


def test_drain_is_rejected_if_slices_cannot_move_or_the_island_is_unknown(islands):
    def main(client):
        client.allocate(1, 0)
        with pytest.raises(
            ArgumentError, match="island 0: it has a slice of 1 devices, but the largest other island has 0 hosts"
        ):
            client.drain(0)
        with pytest.raises(ArgumentError, match=r"cannot drain island 3: the active islands are \[0\]"):
            client.drain(3)
        assert "cannot drain island 3: the active islands" in reach(islands.file, DRAIN, 0, island=3)[1]
        return numbers(client)

    assert islands.run(main, 1) == [0]


def test_work_in_flight_on_a_failed_island_restarts_elsewhere(islands):
    def main(client):
        one, other = client.allocate(1, 0), client.allocate(1, 1)
        x = client.scatter(np.arange(4.0), one)
        rank = kill(client, 1)
        y = double.on(one)(double.on(other)(x))
        assert y.get().tolist() == [0, 4, 8, 12]
        assert numbers(client) == [0]
        return rank

    assert islands.run(main) in (1, 2)


def test_arrays_lost_with_an_island_raise_and_other_arrays_stay_usable(islands):
    def main(client):
        one, other = client.allocate(1, 0), client.allocate(1, 1)
        x, y = client.scatter(np.arange(4.0), one), client.scatter(np.arange(4.0), other)
        rank = kill(client, 1)
        lost = double.on(other)(y)
        with pytest.raises(HostError, match=f"a shard of an array of shape .* was lost with rank {rank}"):
            lost.get()
        with pytest.raises(HostError, match=f"was lost with rank {rank}"):
            double.on(other)(y)
        return double.on(other)(x).get().tolist()

    assert islands.run(main) == [0, 2, 4, 6]


@pytest.mark.limit(30)
@pytest.mark.parametrize("moment", range(4))
def test_get_raises_whenever_the_loss_is_detected_during_the_fetch(islands, moment):
    def main(client):
        one, other, dispatcher, moments = client.allocate(1, 0), client.allocate(1, 1), client.dispatcher, count()
        x = client.program(lambda x: double.on(one)(die_at_the_gate.on(other)(x)))(client.scatter([1], other))

        def meanwhile():
            if next(moments) == moment:
                GATE.release()
                dispatcher.wait(lambda: dispatcher.members.lost)

        dispatcher.lock = Preempted(dispatcher.lock, meanwhile)
        with pytest.raises(HostError, match="could not be restarted"):
            x.get()

    islands.run(main)


def test_array_survives_a_drain_of_the_island_it_just_migrated_to(islands):
    def main(client):
        x, members = client.scatter([7], client.allocate(1, 0)), client.dispatcher.members

        def has_come(*array):
            del members.has_come
            found = members.has_come(*array)
            client.drain(1)
            return found

        members.has_come = has_come
        client.drain(0)
        return x.get().tolist()

    assert islands.run(main, 3) == [7]


def test_slices_with_no_island_left_wait_for_a_new_one(islands):
    def main(client):
        devices = client.allocate(1)
        x = client.scatter(np.ones(1), devices)
        kill(client, 0)
        with pytest.raises(HostError):
            double.on(devices)(x).get()
        with pytest.raises((HostError, ArgumentError)):
            double.on(devices)(x)
        islands.attach()
        wait_until(client.islands)
        return double.on(devices)(client.scatter(np.ones(1), devices)).get().tolist()

    assert islands.run(main, 1) == [2]


def test_hosts_report_and_stop_when_the_controller_dies(islands, monkeypatch):

    def main(client):
        client.dispatcher.links.others.end()
        raise Killed

    monkeypatch.setattr("hpcdist.controller.dispatch.Dispatcher.end", lambda self: None)
    monkeypatch.setattr("hpcdist.controller.messages.Links.close", lambda self: None)
    said = []
    monkeypatch.setattr(threading, "excepthook", lambda found: said.append(str(found.exc_value)))
    with pytest.raises(Killed):
        islands.run(main)
    assert sorted(said) == [f"rank {rank} lost its connection to the controller and is stopping." for rank in (1, 2)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "seed",
    [
        *range(2),
        *(pytest.param(seed, marks=pytest.mark.long if seed < 8 else pytest.mark.soak) for seed in range(2, 34)),
    ],
)
def test_random_membership_changes_give_correct_results_or_loss_errors(islands, seed):
    """Two clients run while islands attach, are drained and fail at random. Nothing may hang."""
    luck = random.Random(seed)

    def work(client, seed):
        luck, losses = random.Random(seed), 0
        slices = [client.allocate(1) for _ in range(3)]
        wanted, x = np.arange(3), None  # integers overflow identically in both computations
        for _ in range(60):
            one, other = luck.choice(slices), luck.choice(slices)
            try:
                if x is None:
                    x = client.scatter(wanted, one)
                x = client.program(lambda x, one=one, other=other: add.on(other)(double.on(one)(x), x))(x)
                wanted = 3 * wanted
                if luck.random() < 0.3:
                    np.testing.assert_array_equal(x, wanted)
            except (HostError, ArgumentError) as error:
                see_that_it_is_a_loss(error)
                losses, x = losses + 1, None
        return losses

    def main(client):
        if seed % 2:
            naps = partial(random.Random(seed).choice, [0.01] + 9 * [0])
            client.dispatcher.lock = Preempted(client.dispatcher.lock, lambda: time.sleep(naps()))
        with ThreadPoolExecutor(2) as pool:
            found = [pool.submit(work, client.new_client(), luck.random()) for _ in range(2)]
            for _ in range(6):
                time.sleep(0.02)
                there, what = numbers(client), luck.choice("ald")
                if what == "a" or len(there) < 2:
                    islands.attach()
                    wait_until(lambda there=there: {*numbers(client)} - {*there})
                    continue
                with suppress(HostError, ArgumentError):  # it may be dying already
                    (client.drain if what == "l" else partial(kill, client))(luck.choice(there))
            return [each.result() for each in found]

    try:
        islands.run(main)
    except HostError as error:  # from a result that no client fetched
        see_that_it_is_a_loss(error)
