"""Hosts, their GPUs and NICs, and the switches between them: what a network looks like, as data.

A topology is a tree, as far as bytes are concerned: each host hangs on a leaf switch, leaf switches on spines and so
on, and above the last tier all is joined without a limit. A fat tree is one whose tiers have an oversubscription of 1.
With rails, the first NICs of all hosts below a switch have a leaf switch of their own, as the second ones have, ...
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from hpcdist.simulate.cost import Model

_BRACKETS = re.compile(r"([^,\[]+)\[([\d,-]+)\]([^,\[]*)|([^,\[]+)")


@dataclass(frozen=True)
class Tier:
    """Switches that each join neighbouring hosts, or those that are joined below.

    Attributes:
        groups: For each host, the number of its switch.
        rate: Of all links from one switch up, one way [B/s].
        links: How many these are.
    """

    groups: tuple[int, ...]
    rate: float
    links: int = 1


@dataclass(frozen=True)
class Topology:
    """Places for ranks, and the way between them. Ranks are placed host by host.

    Attributes:
        hosts: By name.
        ranks: Places on each host, each with a GPU or cores of its own.
        nics: Of each host; its ranks share them out in order.
        nic: Rate of each, one way [B/s].
        latency: Of a message from host to host, without switches [s].
        overhead: Of `latency`, what the processors of both ends are busy for, half of it each [s]: what further
            messages at the same time cost.
        tiers: Switches, from the hosts up.
        switch: Latency of a switch [s].
        rails: Whether each NIC of a host has a leaf switch of its own.
        domain: Neighbouring hosts that are joined by the same fast links as the ranks of one host, such as NVLink.
        inside: Rate of these links, one way, of each rank [B/s].
        inside_latency: Of a message through them [s].
        reducing: Of a byte that a rank adds to what it has [s].
        flops: What a rank computes in a second.
        eager: Bytes of the largest message that does not wait for its receiver.
        copying: Of a byte of a message, what the processors of both ends are busy for, half of it each [s].
        burst: What a link has saved up after a lull and passes at once, as a token bucket does [bytes].
        window: What a connection may have under way [bytes], if the messages of programs are to be played as
            `packets`; with 0 they share links fairly, as those of training steps always do.
    """

    hosts: tuple[str, ...]
    ranks: int = 1
    nics: int = 1
    nic: float = 12.5e9
    latency: float = 5e-6
    overhead: float = 0.0
    tiers: tuple[Tier, ...] = ()
    switch: float = 0.0
    rails: bool = False
    domain: int = 1
    inside: float = inf
    inside_latency: float = 0.0
    reducing: float = 0.0
    flops: float = 0.0
    eager: int = 0
    copying: float = 0.0
    burst: float = 0.0
    window: int = 0

    @property
    def size(self) -> int:
        """How many ranks there is a place for."""
        return len(self.hosts) * self.ranks

    def at_each_end(self, nbytes: Any) -> Any:
        """Seconds that a message of so many bytes takes of its sender's processor, and of its receiver's."""
        return (self.overhead + self.copying * nbytes) / 2

    def distances(self) -> NDArray:
        """The cost of a byte between any two places [size, size], if all send at once: 1 below a leaf, 0 in a host."""
        count = len(self.hosts)
        own = self.nics * self.nic  # of a host
        found = np.ones((count, count))
        for tier in self.tiers:
            groups = np.asarray(tier.groups)
            shared = np.maximum(1.0, np.bincount(groups) * own / tier.rate)[groups]  # a byte up, or down
            apart = np.not_equal.outer(groups, groups)
            found[apart] = np.maximum(found, np.maximum.outer(shared, shared))[apart]
        domains = np.arange(count) // self.domain
        found[np.equal.outer(domains, domains)] = 0
        return np.kron(found, np.ones((self.ranks, self.ranks)))

    def of(self, size: int) -> Topology:
        """The first hosts, as many as so many ranks need.

        Raises:
            ValueError: there are too few.
        """
        if size > self.size:
            raise ValueError(f"{size} ranks do not fit on {len(self.hosts)} hosts with {self.ranks} each")
        hosts = -(-size // self.ranks)
        tiers = tuple(replace(tier, groups=tier.groups[:hosts]) for tier in self.tiers)
        return replace(self, hosts=self.hosts[:hosts], tiers=tiers)


class Switches(msgspec.Struct, forbid_unknown_fields=True):
    """A tier as TOML has it: switches of so many neighbouring hosts each."""

    hosts: int
    oversubscription: float = 1.0
    links: int = 1


Bytes = Annotated[int, msgspec.Meta(ge=0)]


class _File(msgspec.Struct, forbid_unknown_fields=True):
    """A topology as TOML has it: see `Topology`. Either `hosts` says how many, or `racks` which."""

    hosts: int = 0
    racks: list[list[str]] = []
    oversubscription: float = 4.0  # of racks
    switches: list[Switches] = []
    ranks: int = 1
    nics: int = 1
    nic: float = 12.5e9
    latency: float = 5e-6
    overhead: float = 0.0
    switch: float = 0.0
    rails: bool = False
    domain: int = 1
    inside: float = inf
    inside_latency: float = 0.0
    reducing: float = 0.0
    flops: float = 0.0
    eager: Bytes = 0
    copying: float = 0.0
    burst: Bytes = 0
    window: Bytes = 0


def read(text: str) -> Topology:
    """From TOML, or from what `scontrol show topology` prints.

        racks = [["n1", "n2"], ["n3", "n4"]]
        oversubscription = 2  # hosts could send twice as much as their rack's links can carry

    Raises:
        ValueError: it is neither, or a host is there twice.
    """
    if "SwitchName=" in text:
        return of_racks(_slurm(text))
    try:
        found = msgspec.toml.decode(text, type=_File)
    except (msgspec.MsgspecError, tomllib.TOMLDecodeError) as error:
        raise ValueError(f'no topology, such as racks = [["n1", "n2"], ["n3"]]: {error}') from error
    values = msgspec.structs.asdict(found)
    racks, hosts, switches = values.pop("racks"), values.pop("hosts"), values.pop("switches")
    more = values.pop("oversubscription")
    if racks:
        return of_racks(racks, more, **values)
    return made(hosts, switches, **values)


def of_racks(racks: Sequence[Sequence[str]], oversubscription: float = 4.0, **others: Any) -> Topology:
    """Hosts in racks, from which less can be sent than from their hosts together."""
    hosts = tuple(host for rack in racks for host in rack)
    if not hosts or len(set(hosts)) < len(hosts):
        raise ValueError(f"a topology has each host once, and not {', '.join(hosts) or 'none'}")
    plain = Topology(hosts, **others)
    groups = tuple(number for number, rack in enumerate(racks) for _ in rack)
    rate = max(map(len, racks)) * plain.nics * plain.nic / oversubscription
    return replace(plain, tiers=(Tier(groups, rate),) if len(racks) > 1 else ())


def made(hosts: int, switches: Sequence[Switches] = (), **others: Any) -> Topology:
    """So many equal hosts, below switches of so many each."""
    if hosts < 1:
        raise ValueError(f"a topology needs hosts, or racks, and not {hosts}")
    plain = Topology(tuple(f"n{number}" for number in range(hosts)), **others)
    tiers, below = [], 1
    for each in switches:
        if each.hosts < 1 or each.hosts % below or each.oversubscription <= 0 or each.links < 1:
            raise ValueError(f"a switch for {each.hosts} hosts does not fit above those for {below}")
        rate = each.hosts * plain.nics * plain.nic / each.oversubscription
        tiers.append(Tier(tuple(number // each.hosts for number in range(hosts)), rate, each.links))
        below = each.hosts
    return replace(plain, tiers=tuple(tiers))


def priced(model: Model, size: int) -> Topology:
    """So many hosts with one rank each, and a network of these prices."""
    return fitted(made(size, nic=1 / max(model.beta, 1e-30)), replace(model, burst_beta=0.0))  # which is within beta


def fitted(topology: Topology, model: Model) -> Topology:
    """The same links, between hosts whose prices were measured while all of them sent at once.

    These hold for hosts that share cores, too, whether others have work or not: a rank that waits polls, and so keeps
    its share of the cores.
    """
    overhead = model.alpha if model.gap is None else min(model.gap, model.alpha)
    return replace(topology, latency=model.alpha, overhead=overhead, copying=model.burst_beta, reducing=model.gamma)


def _slurm(text: str) -> list[list[str]]:
    """Switches of level 0 are racks."""
    leaves = [dict(part.split("=", 1) for part in line.split()) for line in text.splitlines() if "Level=0" in line]
    return [expand(leaf["Nodes"]) for leaf in leaves if "Nodes" in leaf]


def expand(names: str) -> list[str]:
    """Slurm's short form of a list of hosts: n[1-3,7],login -> n1, n2, n3, n7, login."""
    found = []
    for before, ranges, after, plain in _BRACKETS.findall(names):
        if plain:
            found.append(plain)
        for each in filter(None, ranges.split(",")):
            first, _, last = each.partition("-")
            for number in range(int(first), int(last or first) + 1):
                found.append(f"{before}{number:0{len(first)}}{after}")
    return found


# --- those that have a name ---

_LEAVES = [Switches(hosts=32, links=32), Switches(hosts=512, oversubscription=2.0, links=256)]
_NETWORK: dict[str, Any] = {
    "nic": 50e9,  # ConnectX-7, 400 Gbit/s
    "latency": 5e-6,
    "overhead": 1e-6,
    "switch": 3e-7,
    "rails": True,
    "inside_latency": 2e-6,
}
PRESETS: dict[str, dict[str, Any]] = {
    "h100": {"ranks": 8, "nics": 8, "inside": 360e9, "reducing": 1 / 1e12, "flops": 600e12, **_NETWORK},
    "h800": {"ranks": 8, "nics": 8, "inside": 160e9, "reducing": 1 / 1e12, "flops": 600e12, **_NETWORK},
    "gb200": {
        "ranks": 4,
        "nics": 4,
        "inside": 720e9,
        "reducing": 1 / 2.5e12,
        "flops": 1500e12,
        "domain": 18,
        **_NETWORK,
    },
}


def named(name: str, size: int) -> Topology:
    """One of `PRESETS`, for so many ranks."""
    values = PRESETS[name]
    hosts = -(-size // values["ranks"])
    domain = values.get("domain", 1)
    leaf, spine = (
        (msgspec.structs.replace(each, hosts=each.hosts // 16 * domain) for each in _LEAVES) if domain > 1 else _LEAVES
    )
    return made(hosts, [each for each in (leaf, spine) if each.hosts < hosts], **values)
