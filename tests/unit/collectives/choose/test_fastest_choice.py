"""What "auto" runs between nodes, by the cost model: no size is much slower than a larger one."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpcdist import algorithms
from hpcdist.collectives.call.size_classes import CallKind, SizeClasses
from hpcdist.collectives.choose import levels, radix
from hpcdist.collectives.choose.preview import resolve
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.schedule import cost
from hpcdist.schedule.segments import EAGER_MESSAGE
from hpcdist.schedule.unbound import Action

KIND = CallKind("allreduce", np.dtype("float32"), "sum", "auto")
LINKS = pytest.mark.parametrize(("nics", "rate"), [(0, 20e6 / 8), (0, 1e9 / 8), (0, 5e9 / 8), (1, 100e9 / 8)])
RANKS = pytest.mark.parametrize("size", [2, 3, 4, 5, 7, 8, 10, 13, 16, 23, 48])
LARGEST = 8 << 20


def calls_on(size, nics=0, rate=5e9 / 8):
    """Return the size classes of rank 0 in a job with one rank per node."""
    links = {"nics": nics, "link_rate": rate, "eager_limit": None, "domains": None, "racks": None}
    transport = SimpleNamespace(rank=0, size=size, topology=tuple(range(size)), tolerates_failures=False, **links)
    return SizeClasses(SimpleNamespace(transport=transport, banks=None, compiled=True), "no neighbors")


def program_for(calls, count):
    """Return the end of the size class of `count`, its schedule, and whether its same-call check carries data."""
    _, largest = calls._limits(KIND, count)
    code = calls._build(KIND, largest, 0)[0].code
    checks = [each for stage in code.stages for each in stage.instructions if each.action is Action.RECEIVE_CHECK]
    return largest, code.schedule, any(check.units for check in checks)


def assert_larger_is_not_faster(seconds):
    for nbytes, own in seconds.items():
        fastest = min((larger for larger in seconds if larger >= nbytes), key=seconds.get)
        assert own <= 1.1 * seconds[fastest], (nbytes, fastest)


@pytest.mark.paired
@LINKS
@RANKS
def test_no_call_is_a_tenth_slower_than_a_larger_one(size, nics, rate):
    calls, model = calls_on(size, nics, rate), levels.nominal_model(nics, rate)
    check = cost.predict(calls._check.between, 0, model)
    seconds = {}
    first = 1
    while 4 * first <= LARGEST:
        last, schedule, rides = program_for(calls, first)
        for count in (first, last):
            seconds[4 * count] = cost.predict(schedule, 4 * count, model) + (0 if rides else check)
        first = last + 1
    assert_larger_is_not_faster(seconds)


@pytest.mark.paired
@LINKS
@RANKS
def test_no_plan_is_a_tenth_slower_than_a_larger_one(size, nics, rate):
    model = levels.nominal_model(nics, rate)
    seconds = {}
    for nbytes in ((1 << power) + beyond for power in range(9, LARGEST.bit_length()) for beyond in (0, 4)):
        name = resolve(None, size, range(size), "float32", nbytes, nics=nics, link_rate=rate).algorithm
        seconds[nbytes] = cost.predict(algorithms.allreduce(name, size), nbytes, model)
    assert_larger_is_not_faster(seconds)


def test_on_two_nodes_the_check_carries_as_much_as_one_message_does():
    most = EAGER_MESSAGE // 4
    assert program_for(calls_on(2), (32 << 10) // 4 + 1)[::2] == (most, True)
    assert not program_for(calls_on(2), most + 1)[2]


@pytest.mark.parametrize("size", [3, 4, 9, 13, 16, 40])
def test_the_check_carries_the_scatter_reduce_of_64_kib(size):
    _, schedule, rides = program_for(calls_on(size), (64 << 10) // 4)
    assert (schedule.name, rides) == (radix.QUARTERING, True)


def test_the_scatter_reduce_fits_into_the_messages_of_the_check():
    for size in [*range(3, 70), 127, 129, 600]:
        schedule = algorithms.reduce_scatter(radix.QUARTERING, size)
        most_chunks = max(step.rows().count.max() for step in schedule.steps)
        for itemsize in {dtype.itemsize for dtype in HOST_DTYPES.values()}:
            chunk = -(-radix.scattering_limit(size) // itemsize // size)
            assert most_chunks * chunk * itemsize <= EAGER_MESSAGE
