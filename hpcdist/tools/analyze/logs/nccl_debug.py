"""Read what NCCL reports with NCCL_DEBUG=INFO or WARN: each host's NICs and transports, variables, and warnings."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

# NCCL's output may start in the middle of a table's row. A host name that starts with a digit is then ambiguous.
MESSAGE = re.compile(
    r"(?:\[\d{4}-[\d :.-]+\] )?(?P<host>^\w[\w.-]*|[A-Za-z][\w.-]*):\d+:\d+\s+\[\d+\]\s(?P<text>.*)|[NR]CCL version .*"
)
_SETTING = re.compile(r"\b(NCCL_\w+) set by environment to (\S+?)\.?(?:\s|$)")
_NETWORK = re.compile(r"NCCL INFO Using network (.+)")
_PROVIDER = re.compile(r"Selected provider is ([\w;]+)", re.IGNORECASE)
_CONNECTION = re.compile(r"via NET/([^/]+)/(\d{1,4})(\S*)")
_DEVICE = re.compile(r"\[(\d{1,4})\][\w+.-]+:\d+/(IB|RoCE)\b")
_SPEED = re.compile(r"NET/IB ?: \[(\d{1,4})\] .*\bspeed=(\d{1,9})")
_NO_GPU_DIRECT = re.compile(r"GPU Direct RDMA Disabled for HCA")


@dataclass
class HostReport:
    """The debug output of one host's ranks.

    Attributes:
        network: NCCL's name of its network, such as "IB" or "AWS Libfabric".
        provider: The libfabric provider or the InfiniBand link layer, in lower case, such as "efa" or "roce".
        found: The indices of the RDMA devices that NCCL found.
        gbit: The rate of each device in Gbit/s, where it is logged.
        used: The indices of the devices that carry a connection.
        connections: The number of lines that show one.
        direct: Those of `used` that carry a connection with GPUDirect RDMA.
        sockets: The line that shows the use of TCP sockets.
        no_gpu_direct: The line that reports GPUDirect RDMA as disabled.
        shared_memory: The line that shows a connection between two GPUs through host memory.
    """

    network: str = ""
    provider: str = ""
    found: set[int] = field(default_factory=set)
    gbit: dict[int, float] = field(default_factory=dict)
    used: set[int] = field(default_factory=set)
    connections: int = 0
    direct: set[int] = field(default_factory=set)
    sockets: str = ""
    no_gpu_direct: str = ""
    shared_memory: str = ""

    @property
    def nics(self) -> int:
        """The number of NICs in use, or else of those that NCCL found; 0 if the log shows neither."""
        is_excerpt = self.connections == len(self.used) < len(self.found)  # a device in use has several connections
        return len(self.found if is_excerpt else self.used or self.found)

    @property
    def slowest_gbit(self) -> float:
        """The rate of the slowest NIC in use in Gbit/s; 0 if the log does not show it."""
        return min((self.gbit[index] for index in self.used if index in self.gbit), default=0.0)


@dataclass
class DebugOutput:
    """NCCL's messages in one run: the report of each host by name, its environment variables, and its warnings."""

    hosts: dict[str, HostReport] = field(default_factory=dict)
    settings: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def add(self, text: str, quotation: str) -> None:
        """Record the facts in one line of a log. `quotation` is how a report should cite the line."""
        if "NCCL WARN" in text:
            self.warnings.append(quotation)
        if "NCCL INFO" not in text:
            return
        self.settings |= dict(_SETTING.findall(text))
        message = MESSAGE.search(text)
        host = self.hosts.setdefault((message and message["host"]) or "a host", HostReport())
        transport = ""
        if network := _NETWORK.search(text):
            transport = host.network = self.settings["network"] = network[1].strip()
        elif provider := _PROVIDER.search(text):
            transport = host.provider = provider[1].lower()
        elif connection := _CONNECTION.search(text):
            transport = connection[1]
            host.used.add(int(connection[2]))
            host.connections += 1
            if "/GDRDMA" in connection[3]:
                host.direct.add(int(connection[2]))
        elif speed := _SPEED.search(text):
            host.gbit[int(speed[1])] = int(speed[2]) / 1e3
        elif "NET/IB : Using" in text:
            for index, layer in _DEVICE.findall(text):
                host.found.add(int(index))
                host.provider = layer.lower()
        elif _NO_GPU_DIRECT.search(text):
            host.no_gpu_direct = host.no_gpu_direct or quotation
        elif "via SHM" in text or "via direct shared memory" in text:
            host.shared_memory = host.shared_memory or quotation
        if transport.lower().startswith(("socket", "tcp")):
            host.sockets = host.sockets or quotation
