"""Simulate sets of messages in SimGrid. Requires a Python with SimGrid, such as Debian's python3-simgrid.

Reads JSON from stdin: the rack of each host, link rates in bytes/s, and sets of messages, each given as (source,
destination, bytes, start time in seconds). Writes the completion time of each set to stdout as JSON.
"""

import json
import sys

from simgrid import Actor, Comm, Engine, LinkInRoute, NetZone, this_actor

OPTIONS = ("network/model:CM02", "network/crosstraffic:0", "network/weight-S:0")


def main() -> None:
    """Read a network and sets of messages from stdin, simulate them in SimGrid, and print when each set completes."""
    asked = json.load(sys.stdin)
    engine = Engine(["flows", *(f"--cfg={option}" for option in OPTIONS), "--log=root.thresh:critical"])
    zone = NetZone.create_full_zone("network")
    racks = asked["racks"]
    hosts = [zone.create_host(f"n{number}", 1e9) for number in range(len(racks))]
    nics = {
        (number, direction): _link(zone, f"nic{number}{direction}", asked["nic"])
        for number in range(len(racks))
        for direction in "io"
    }
    ups = {
        (rack, direction): _link(zone, f"rack{rack}{direction}", asked["uplink"])
        for rack in set(racks)
        for direction in "io"
    }
    for src, one in enumerate(hosts):
        for dst, other in enumerate(hosts):
            if src != dst:
                between = [ups[racks[src], "o"], ups[racks[dst], "i"]] if racks[src] != racks[dst] else []
                direction = [LinkInRoute(link) for link in (nics[src, "o"], *between, nics[dst, "i"])]
                zone.add_route(one.netpoint, other.netpoint, None, None, direction, False)
    zone.seal()
    ends = [0.0] * len(asked["sets"])

    def send(number: int, messages: list) -> None:
        going = []
        for src, dst, nbytes, begin in sorted(messages, key=lambda message: message[3]):
            this_actor.sleep_until(begin)
            going.append(Comm.sendto_async(hosts[src], hosts[dst], int(nbytes)))
        Comm.wait_all(going)
        ends[number] = engine.clock

    for number, messages in enumerate(asked["sets"]):
        Actor.create(f"set{number}", hosts[0], send, number, messages)
    engine.run()
    json.dump(ends, sys.stdout)


def _link(zone: NetZone, name: str, rate: float) -> object:
    return zone.create_link(name, rate).set_latency(0).seal()


if __name__ == "__main__":
    main()
