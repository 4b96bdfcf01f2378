"""Give the links between virtual hosts a latency, which the kernel's queueing disciplines may not offer.

The hosts route their packets for each other through the head node, which passes them to a TUN device. The process of
this module holds each packet for as long as the links would, and hands it back. The hosts' own interfaces still carry
all traffic, so they show the nominal rate, count the bytes, and can be cut.
"""

from __future__ import annotations

import fcntl
import os
import struct
import sys
from array import array
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from hpcdist.kernels.extension import REBUILD
from hpcdist.tools.cluster import namespaces, plan
from hpcdist.tools.cluster.namespaces import NamespaceError, Process

TUN = "/dev/net/tun"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000  # from linux/if_tun.h
PORTS = 256  # one for each last byte of an address
PRIORITY = 50  # real-time, so that ranks which poll cannot delay a packet


def check_tools() -> None:
    """Raise `NamespaceError` unless this machine can run the switch."""
    if not find_spec("hpcdist.kernels._switch"):
        raise NamespaceError(f"--latency needs hpcdist's C extensions; {REBUILD}")
    if not os.access(TUN, os.R_OK | os.W_OK):
        raise NamespaceError(f"--latency needs access to {TUN}; run `modprobe tun`, or give a container that device")


def start(switch: Process, network: plan.Network, folder: Path) -> Process:
    """Start the process in the namespaces of `switch`, with which it ends, and route the hosts' traffic through it."""
    rates = [f"{host.address}={host.rate / network.slowdown}" for host in network.hosts]
    # -P keeps modules in the current folder from replacing the standard library's.
    command = [sys.executable, "-P", "-m", __name__, str(network.latency * network.slowdown), *rates]
    process = namespaces.start_daemon(switch, command, folder)
    for line in plan.wire_commands():
        namespaces.call(switch, line)
    return process


def _serve(latency: float, rates: list[str]) -> None:
    """Create the device, print this process's ID, and delay packets. Each of `rates` is ADDRESS=BITS_PER_SECOND."""
    from hpcdist.kernels import _switch

    per_byte = array("d", [0.0] * PORTS)
    for address, _, rate in (text.partition("=") for text in rates):
        per_byte[int(address.rpartition(".")[2])] = 8 / float(rate)
    device = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", plan.WIRE.encode(), IFF_TUN | IFF_NO_PI))
    with suppress(PermissionError):  # without root, a busy machine adds to the latency
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(PRIORITY))
    print(os.readlink("/proc/self"), flush=True)  # the ID outside the cluster, whose /proc this is
    _switch.run(device, plan.MTU, latency, plan.GAP * latency, per_byte.tobytes())


if __name__ == "__main__":
    _serve(float(sys.argv[1]), sys.argv[2:])
