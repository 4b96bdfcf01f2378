"""Packet-level simulation: queues, token buckets, windows and programs, compared with known times."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest

from hpcdist import algorithms
from hpcdist.errors import ScheduleError
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.cost import Model
from hpcdist.schedule.lower import lower
from hpcdist.simulate import packets
from hpcdist.simulate.network import Network
from hpcdist.simulate.packets import HEADERS, PACKET
from hpcdist.simulate.topology import Switches, fitted, uniform_topology
from hpcdist.simulate.virtual_time import simulate, simulate_plan
from hpcdist.simulate.workload import Workload
from hpcdist.tools.cluster import plan
from hpcdist.tools.cluster.topology import topology_of

ACK = HEADERS / PACKET  # seconds on a link


def hosts(count, switches=(), window=1000, latency=0.0, eager=1000 * PACKET, **others):
    """Build a network whose links send one packet per second. The window is in packets."""
    others |= {"latency": latency, "eager": eager, "window": window * PACKET}
    return Network(uniform_topology(count, switches, nic=float(PACKET), **others))


def times(network, *messages, expected=0.0, busy=(), within=1e-6):
    """Return the (buffered, arrival) times of messages given as (source, destination, packets, start)."""
    src, dst, count, when = map(np.array, zip(*messages, strict=True))
    work = Workload(network)
    clock = work.add("pause", src, 0.0, np.full((len(src), 1), -1), when)
    received, done = work.add("pause", dst, 0.0, np.full((len(src), 1), -1), expected), -1
    for seconds in busy:
        done = work.compute("work", dst[0], seconds, [done])
    sent = packets.send(work, src, dst, count * PACKET, clock, received)
    ends = work.simulate().played.end
    return pytest.approx(ends[sent.buffered].tolist(), within), pytest.approx(ends[sent.arrived].tolist(), within)


def test_each_further_link_adds_the_time_of_one_packet():
    assert times(hosts(2, latency=0.5), (0, 1, 10, 0)) == ([0], [11.5])
    assert times(hosts(2, [Switches(1)]), (0, 1, 10, 0)) == ([0], [13])


def test_a_packet_goes_out_and_up_then_down_and_in():
    network = hosts(8, [Switches(2), Switches(4)], inside=1e9)
    (links,), _ = network.hops(np.array([0]), np.array([7]))
    assert [network.name_of(link) for link in links if link >= 0] == [
        "NIC out of n0",
        "link up of leaf switch 0",
        "link up of tier 2 switch 0",
        "link down of tier 2 switch 1",
        "link down of leaf switch 3",
        "NIC in of n7",
    ]


def test_queues_are_first_in_first_out():
    assert times(hosts(3), (0, 1, 2, 0.5), (0, 2, 2, 0))[1] == [5, 3]


def test_a_connection_has_two_packets_in_the_queue_of_its_host():
    assert times(hosts(3), (0, 1, 1, 0.5), (0, 2, 10, 0))[1] == [4, 12]


def test_a_bucket_is_full_at_first_and_fills_again_but_not_beyond_its_size():
    messages = (0, 1, 10, 0), (0, 1, 10, 8), (0, 1, 10, 100)
    assert times(hosts(2, burst=4.0 * PACKET), *messages)[1] == [6, 16, 106]


def test_one_window_is_sent_per_round_trip():
    trip = 2 * 50 + 2 + 2 * ACK
    assert times(hosts(2, window=2, latency=50.0), (0, 1, 7, 0)) == ([3 * trip], [3 * trip + 52])


def test_each_connection_has_a_window_of_its_own():
    assert times(hosts(3, window=2), (0, 1, 2, 0), (0, 2, 2, 0), (1, 2, 2, 0))[0] == [0, 0, 0]


def test_an_acknowledgement_waits_behind_the_data_of_others():
    assert times(hosts(3, window=5), (0, 1, 6, 0), (1, 2, 2, 1.5))[0] == [3.5 + 2 * ACK, 1.5]


def test_a_message_does_not_overtake_even_if_it_is_empty():
    assert times(hosts(2), (0, 1, 3, 5), (0, 1, 0, 0))[1] == [9, 9]


def test_nothing_passes_a_link_that_has_failed():
    network = hosts(2)
    network.slow(network.nics, 1, 0.0)
    with pytest.raises(ScheduleError):
        times(network, (0, 1, 1, 0))


def arrivals(*messages, latency=0.0, **how):
    """Return the times of rendezvous messages, ignoring the time of headers."""
    return times(hosts(2, window=8, eager=0, latency=latency), *messages, within=0.01, **how)[1]


def test_a_rendezvous_takes_a_round_trip_more_and_waits_for_its_receiver():
    assert arrivals((0, 1, 1, 0), latency=10) == [32]
    assert arrivals((0, 1, 1, 0), latency=10, expected=50) == [72]


def test_a_request_is_noticed_only_when_its_receiver_has_done_all_its_work():
    assert arrivals((0, 1, 1, 0), busy=[10, 20, 5]) == [37]


def test_two_ranks_that_send_to_each_other_alternate_unless_their_requests_cross():
    assert arrivals((0, 1, 100, 0), (1, 0, 100, 0)) == [101, 101]
    assert arrivals((0, 1, 100, 0), (1, 0, 100, 1)) == [101, 202]


def test_large_messages_that_were_sent_together_are_complete_together():
    assert arrivals(*3 * [(0, 1, 100, 0)]) == [301, 301, 301]


@pytest.mark.parametrize(
    ("name", "seconds"), [("tree", 7.53), ("halving_doubling", 2.60), ("recursive_doubling", 5.25)]
)
def test_rendezvous_match_measurements_on_virtual_hosts(name, seconds, monkeypatch):
    """8 hosts at 200 Mbit/s, 20 MiB in segments of 4 MiB, two calls. Flows alone predict 4.7, 1.9 and 2.5 s."""
    monkeypatch.setattr("hpcdist.simulate.virtual_time.segment_between_hosts", lambda *_: 4 << 20)
    links = topology_of(plan.network(8, 200 * 10**6, lossless=True))
    network = Network(fitted(links, Model(1.1e-4, gamma=1e-10, gap=6e-5, burst_beta=4e-9)))
    assert simulate_plan(algorithms.allreduce(name, 8), 20 << 20, network, 2).seconds / 2 == pytest.approx(
        seconds, 0.15
    )


def programs_of(name, size, count):
    schedule = algorithms.allreduce(name, size)
    return [lower(schedule, rank, ChunkMap.near_equal(schedule, count), 15360) for rank in range(size)]


@pytest.mark.parametrize("eager", [0, 30000, 61440])
@pytest.mark.parametrize("name", algorithms.ALLREDUCE[:-1])
def test_programs_have_the_events_of_flows_and_a_critical_path_without_gaps(name, eager):
    programs, network = programs_of(name, 5, 100_001), hosts(5, window=1, latency=0.1, overhead=0.05, eager=eager)
    timeline = simulate(programs, network, runs=2)
    assert len(timeline.events) == len(simulate(programs, Network(replace(network.topology, window=0)), runs=2).events)
    path = timeline.critical_path
    assert (path[0].start, path[-1].end) == (0, timeline.seconds)
    assert all(one.end == other.start for one, other in pairwise(path))
    assert timeline.seconds > 2 * (2 * 4 / 5) * 400_004 / PACKET  # what any all-reduce must send


def test_a_tree_matches_measurements_on_virtual_hosts():
    """8 hosts at 200 Mbit/s, 256 KiB, calls in a row: 34.0 ms each. Flow-level simulation predicts 41 ms."""
    network = Network(uniform_topology(8, nic=24.8e6, latency=1e-4, eager=61440, burst=256 << 10, window=4 << 20))
    first, last = (simulate(programs_of("tree", 8, 65536), network, runs=runs).seconds for runs in (3, 13))
    assert (last - first) / 10 == pytest.approx(34.0e-3, rel=0.03)
