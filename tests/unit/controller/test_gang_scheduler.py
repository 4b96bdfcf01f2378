"""The controller's pure logic: device allocation, and the order in which islands run the clients' programs."""

import random
from collections import Counter

import pytest

from hpcdist.controller.resources import NOWHERE, Resources
from hpcdist.controller.scheduler import POLICIES, GangScheduler
from hpcdist.errors import ArgumentError

# --- devices ---


def test_slices_are_placed_on_the_least_loaded_devices():
    resources = Resources([(1, 2, 3, 4), (5, 6)])
    first, second, third = (resources.allocate(2) for _ in range(3))
    assert [resources.islands_with(each.devices) for each in (first, second, third)] == [[0], [0], [1]]
    assert [resources.rank_of[device] for device in (*first.devices, *second.devices)] == [1, 2, 3, 4]
    resources.release(second)
    again = resources.allocate((3,))
    assert [resources.rank_of[device] for device in again.devices] == [1, 3, 4]


def test_slice_can_be_indexed_and_iterated():
    mesh = Resources([range(8)]).allocate((2, 3))
    assert [part.devices for part in mesh] == [(0, 1, 2), (3, 4, 5)]
    assert mesh[1][2].devices == (5,)
    assert [part.devices for part in mesh[0]] == [(0,), (1,), (2,)]


@pytest.mark.parametrize(
    ("shape", "island", "said"),
    [
        (4, None, "cannot allocate 4 devices: the largest eligible island has 3 hosts"),
        (3, 1, "cannot allocate 3 devices: the largest eligible island has 2 hosts"),
        (0, None, "at least 1 device, got 0"),
        ((1, 1, 1, 1), None, "1 to 3 axes"),
        (1, 2, "island must be between 0 and 1, got 2"),
    ],
)
def test_invalid_allocation_is_rejected_and_allocates_nothing(shape, island, said):
    resources = Resources([(1, 2, 3), (4, 5)])
    with pytest.raises(ArgumentError, match=said):
        resources.allocate(shape, island)
    assert not resources.rank_of
    assert resources.islands_with(resources.allocate(3).devices) == [0]


def test_slices_move_as_a_unit_when_a_rank_is_lost():
    resources = Resources([(1, 2), (3, 4), (5,)])
    pair, other, single = resources.allocate(2, 0), resources.allocate(2, 1), resources.allocate(1, 0)
    assert resources.remove({2}) == {0, 1}
    assert resources.rank_of == [3, 4, 3, 4, 1]
    assert resources.remove({3}) == {0, 1, 2, 3}
    assert resources.rank_of == [NOWHERE] * 4 + [1]
    assert resources.remove({1}) == {*single.devices}
    assert resources.rank_of[4] == 4
    for each in (pair, other):
        resources.release(each)


# --- scheduling within an island ---


@pytest.mark.parametrize("seconds", [1.0, 2**-13])
def test_shares_hold_within_1_2_slots(seconds):
    """Check the reference order for weights 1, 2, 4 and 8, and its largest deviation from the ideal shares."""
    scheduler = GangScheduler("share")
    weights = (1, 2, 4, 8)
    for account in [scheduler.account(weight) for weight in weights]:
        for _ in range(100):
            scheduler.submit(account, {0: [seconds]})
    order = [scheduler.place(0, most=9).job.account.number for _ in range(150)]
    assert order == [3, 2, 3, 3, 1, 2, 3, 3, 2, 3, 3, 0, 1, 2, 3] * 10
    assert Counter(order) == {0: 10, 1: 20, 2: 40, 3: 80}
    deviation = max(
        abs(order[:slots].count(number) - slots * weight / 15)
        for slots in range(151)
        for number, weight in enumerate(weights)
    )
    assert deviation == pytest.approx(1.133, abs=1e-3)


def test_shares_are_measured_in_time_rather_than_slots():
    scheduler = GangScheduler("share")
    long, short = scheduler.account(), scheduler.account()
    for account, seconds in ((long, 3.0), (short, 1.0)):
        for _ in range(40):
            scheduler.submit(account, {0: [seconds]})
    found = Counter(scheduler.place(0).job.account for _ in range(40))
    assert found == {long: 10, short: 30}


def test_programs_that_span_islands_get_their_shares_although_one_island_is_faster():
    scheduler = GangScheduler("share")
    accounts = [scheduler.account(weight) for weight in (1, 2, 4)]
    for account in accounts * 20:
        scheduler.submit(account, {0: [1.0], 1: [1.0]})
    found = Counter()
    for _ in range(700):
        while scheduler.place(1):
            pass
        account = scheduler.place(0).job.account
        scheduler.submit(account, {0: [1.0], 1: [1.0]})
        found[account] += 1
    assert [found[each] for each in accounts] == pytest.approx([100, 200, 400], abs=2)


def test_idle_client_accumulates_no_credit():
    scheduler = GangScheduler("share")
    there, away = scheduler.account(), scheduler.account()
    for _ in range(50):
        scheduler.submit(there, {0: [1.0]})
    scheduler.submit(away, {0: [1.0]})
    for _ in range(20):
        scheduler.place(0)
    for _ in range(10):
        scheduler.submit(away, {0: [1.0]})
    order = [scheduler.place(0).job.account for _ in range(10)]
    assert order.count(away) in (5, 6)


def test_higher_priority_job_runs_between_the_computations_of_another():
    scheduler = GangScheduler("priority")
    low, high = scheduler.account(1), scheduler.account(2)
    long = scheduler.submit(low, {0: [1.0] * 4})
    assert scheduler.place(0, most=2) == (long, 0, 2)
    urgent = scheduler.submit(high, {0: [1.0]})
    assert scheduler.place(0, most=9) == (urgent, 0, 1)
    assert scheduler.place(0, most=9) == (long, 2, 4)
    assert scheduler.place(0) is None


def test_a_program_alone_gets_all_its_slots_at_once():
    scheduler = GangScheduler()
    job = scheduler.submit(scheduler.account(), {0: [1.0] * 128, 1: [1.0]})
    assert scheduler.place(0, most=1000) == (job, 0, 128)
    assert scheduler.place(1, most=1000) == (job, 0, 1)


def test_invalid_policy_or_weight_is_rejected():
    with pytest.raises(ArgumentError, match="policy must be one of fifo, share, priority, got 'fair'"):
        GangScheduler("fair")
    with pytest.raises(ArgumentError, match="greater than 0, got 0"):
        GangScheduler().account(0)


# --- deadlock between islands ---


class Gang:
    """One computation of a program: its island, and the earlier computations that it depends on."""

    def __init__(self, program, place, island, needs):
        self.program, self.place, self.island, self.needs = program, place, island, needs

    def __repr__(self):
        return f"computation {self.place} of program {self.program}"


def random_programs(rng, islands):
    """Return random programs, each a list of computations in call order."""
    programs = []
    for number in range(rng.randint(2, 8)):
        gangs = []
        for place in range(rng.randint(1, 6)):
            needs = [each for each in gangs if rng.random() < 0.5]
            gangs.append(Gang(number, place, rng.randrange(islands), needs))
        programs.append(gangs)
    return programs


def orders_of(programs, rng, policy, tickets, islands):
    """Return the order of computations on each island, scheduled while programs are still arriving."""
    scheduler, orders, jobs = GangScheduler(policy, tickets), {island: [] for island in range(islands)}, {}
    accounts = [scheduler.account(rng.randint(1, 4)) for _ in range(3)]
    waiting, idle = list(programs), 0
    while waiting or idle < islands * 50:
        if waiting and rng.random() < 0.3:
            gangs = waiting.pop(0)
            there = {island: [each for each in gangs if each.island == island] for island in range(islands)}
            seconds = {island: [rng.random() for _ in each] for island, each in there.items() if each}
            jobs[scheduler.submit(rng.choice(accounts), seconds)] = there
        island = rng.randrange(islands)
        slots = scheduler.place(island, rng.randint(1, 3))
        idle = 0 if slots else idle + 1
        if slots:
            orders[island] += jobs[slots.job][island][slots.first : slots.stop]
    return orders


def hung(orders, ranks):
    """Simulate these orders and describe where each island is blocked; return an empty list if all finish."""
    done, at = set(), dict.fromkeys(orders, 0)
    moved = True
    while moved:
        moved = False
        for island, order in orders.items():
            while at[island] < len(order) and done.issuperset(order[at[island]].needs):
                done.add(order[at[island]])
                at[island], moved = at[island] + 1, True
    return [
        f"slot {at[island]}, {order[at[island]]}, ranks {ranks[island]}"
        for island, order in orders.items()
        if at[island] < len(order)
    ]


@pytest.mark.sampled
@pytest.mark.parametrize("policy", POLICIES)
def test_tickets_prevent_deadlock_between_islands(policy):
    """Simulate 1000 runs with 2 to 4 islands and 2 to 8 programs arriving over time; without tickets some deadlock.

    FIFO never deadlocks, because arrival order is already ticket order.
    """
    without = 0
    for seed in range(1000):
        rng = random.Random(seed)
        islands = rng.randint(2, 4)
        ranks = [(2 * island + 1, 2 * island + 2) for island in range(islands)]
        programs = random_programs(rng, islands)
        orders = orders_of(programs, rng, policy, True, islands)
        assert sum(map(len, orders.values())) == sum(map(len, programs))  # every computation was scheduled
        assert not hung(orders, ranks), f"seed {seed}"
        without += bool(hung(orders_of(programs, rng, policy, False, islands), ranks))
    assert without == 0 if policy == "fifo" else without > 10


def test_deadlock_without_tickets_is_reported_with_slot_program_and_ranks():
    """Program 0 goes from island X to Y and program 1 from Y to X; each island schedules the receiving half first."""
    orders = {}
    for tickets in (True, False):
        scheduler = GangScheduler("priority", tickets)
        a1 = Gang(0, 0, 0, [])
        b1 = Gang(0, 1, 1, [a1])
        b2 = Gang(1, 0, 1, [])
        a2 = Gang(1, 1, 0, [b2])
        first = scheduler.submit(scheduler.account(1), {0: [1.0], 1: [1.0]})
        order = [b1] if (slots := scheduler.place(1)) and slots.job is first else []  # Y schedules early, X late
        scheduler.submit(scheduler.account(2), {0: [1.0], 1: [1.0]})
        gangs = {0: {0: a1, 1: a2}, 1: {0: b1, 1: b2}}
        orders[tickets] = {
            0: [gangs[0][scheduler.place(0).job.number] for _ in range(2)],
            1: [*order, gangs[1][scheduler.place(1).job.number]],
        }
    ranks = [(1, 2), (3, 4)]
    assert hung(orders[True], ranks) == []
    assert hung(orders[False], ranks) == [
        "slot 0, computation 1 of program 1, ranks (1, 2)",
        "slot 0, computation 1 of program 0, ranks (3, 4)",
    ]
