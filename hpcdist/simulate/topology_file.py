"""Topology files: read and write hpcdist's TOML format, and read Slurm's formats."""

from __future__ import annotations

import re
from collections import Counter
from math import inf
from pathlib import Path
from reprlib import repr as shortened
from typing import Annotated, Any, Literal

import msgspec
import tomli_w
from msgspec import Meta

from hpcdist.simulate import slurm_topology
from hpcdist.simulate.gpus import GPUS
from hpcdist.simulate.toml_tables import Amount, PositiveCount, convert
from hpcdist.simulate.topology import Oversubscription, Switches, Topology, gpu_defaults, of_racks, uniform_topology
from hpcdist.util.hostlist import expand
from hpcdist.util.text_files import TextFileError, parse_toml, printable, read_text, suffix_of

MAX_TIERS = 16
FORMAT = 2
_FITTED = "# Fitted by hpcdist analyze"

Bytes = Annotated[int, Meta(ge=0, le=10**18, description="an integer number of bytes from 0 to 1e18")]
Seconds = Annotated[float, Meta(ge=0, le=1e6, description="a number of seconds from 0 to 1e6")]
Rate = Annotated[float, Meta(ge=1, le=1e30, description="a number of bytes per second from 1 to 1e30")]
RateOrInf = Annotated[float, Meta(ge=1, description="a number of bytes per second of at least 1, or inf")]
Flag = Annotated[bool, Meta(description="true or false")]
Racks = Annotated[list[list[str]], Meta(description='lists of host names, such as [["n1", "n2"], ["n[3-4]"]]')]
Tables = Annotated[
    list[dict[str, Any]], Meta(max_length=MAX_TIERS, description=f"up to {MAX_TIERS} [[switches]] tables")
]

_INNER_SPACE = re.compile(r"[^\s,]\s+[^\s,]")


class _File(msgspec.Struct):
    """The schema of a TOML topology file; see `Topology`. It gives either a count of `hosts` or named `racks`."""

    format: Annotated[int, Meta(ge=1, le=FORMAT, description=f"at most {FORMAT}; upgrade hpcdist")] = 1
    hosts: PositiveCount = 0
    racks: Racks = []
    oversubscription: Oversubscription = 4.0  # applies to `racks`
    switches: Tables = []
    ranks: PositiveCount = 1
    nics: PositiveCount = 1
    nic: Rate = 12.5e9
    latency: Seconds = 5e-6
    overhead: Seconds = 0.0
    switch: Seconds = 0.0
    rails: Flag = False
    domain: PositiveCount = 1
    inside: RateOrInf = inf
    inside_latency: Seconds = 0.0
    reducing: Seconds = 0.0
    flops: Amount = 0.0
    eager: Bytes = 0
    copying: Seconds = 0.0
    burst: Bytes = 0
    window: Bytes = 0
    call: Seconds = 0.0
    fused: Flag = False
    sharp: Amount = 0.0
    memory: Amount = 0.0
    gpu: Annotated[Literal[tuple(GPUS)], Meta(description=f"one of {', '.join(GPUS)}")] = ""  # type: ignore[valid-type]
    gpu_memory: Amount = 0.0
    board: Annotated[int, Meta(ge=0, le=1024, description="a number of GPUs from 0 to 1024")] = 0
    through_cpu: Flag = False


def load(path: Path) -> Topology:
    """Read a topology file; see `read`.

    Raises:
        OSError: If the file cannot be read.
        TextFileError: If the file is not a valid topology.
    """
    where = printable(path)
    if suffix_of(path) in (".yaml", ".yml"):
        raise TextFileError(f"{where}: YAML is not supported; give the output of `{slurm_topology.COMMAND}` instead")
    return read(read_text(path), where)


def read(text: str, where: str = "topology") -> Topology:
    """Parse a topology from TOML, Slurm's topology.conf, or the output of `scontrol show topology`.

    Args:
        text: The content of the file.
        where: The name of the file, for errors.

    Raises:
        TextFileError: If the text is not a valid topology. The message names the line or the key.

    Example:
        racks = [["n1", "n2"], ["n[3-4]"]]
        oversubscription = 2  # the hosts can send twice as much as their rack's uplinks carry
    """
    if slurm_topology.is_slurm(text):
        return of_racks(slurm_topology.racks_of(text, where))
    table = parse_toml(text, where)
    file = convert(table, _File, where)
    if file.gpu:
        file = convert(gpu_defaults(file.gpu) | table, _File, where)
    _migrate(file, text)
    tiers = [
        convert(entry, Switches, f"{where}, [[switches]] {number}") for number, entry in enumerate(file.switches, 1)
    ]
    try:
        if "oversubscription" in table and not file.racks:
            raise ValueError("oversubscription at the top applies only to racks; move it into a [[switches]] table")
        topology = _build(file, tiers)
        topology.check_size()
    except ValueError as error:
        raise TextFileError(f"{where}: {error}") from None
    return topology


def to_toml(topology: Topology) -> str:
    """Return the text of a topology file for `topology`. Host names are lost, and racks become equal in size."""
    defaults = msgspec.structs.asdict(_File()) | (gpu_defaults(topology.gpu) | {"gpu": ""} if topology.gpu else {})
    values = {key: getattr(topology, key) for key in defaults if key != "hosts" and hasattr(topology, key)}
    document: dict[str, Any] = {"format": FORMAT, "hosts": len(topology.hosts)}
    for key, value in values.items():
        if value != defaults[key]:
            document[key] = int(value) if key == "burst" else _rounded(value)
    below = 1
    for tier in topology.tiers:
        below *= -(-int(max(Counter(tier.groups).values())) // below)
        ratio = below * topology.nics * topology.nic / tier.rate
        switches = {"hosts": below, "oversubscription": _rounded(ratio), "links": tier.links}
        document.setdefault("switches", []).append(switches)
    return tomli_w.dumps(document)


def _rounded(value: object) -> object:
    return float(f"{value:.4g}") if isinstance(value, float) else value


def _migrate(file: _File, text: str) -> None:
    """Convert a file of format 1 that `hpcdist analyze` has fitted.

    Its NIC's rate belongs to a model with at most one NIC per GPU, and all shared NICs behind the CPU.
    """
    if file.format == 1 and text.startswith(_FITTED):
        file.through_cpu = file.nics < file.ranks
        file.nics = min(file.nics, file.ranks)


def _build(file: _File, tiers: list[Switches]) -> Topology:
    if file.overhead > file.latency:
        raise ValueError(
            f"overhead is a part of latency ({file.latency:g}) and cannot exceed it, got {file.overhead:g}"
        )
    if file.window and (file.memory or file.fused or file.call):
        raise ValueError("memory, fused and call apply only to flow-level simulation; remove them, or remove window")
    layout = ("format", "hosts", "racks", "oversubscription", "switches")
    values = {key: value for key, value in msgspec.structs.asdict(file).items() if key not in layout}
    if not file.racks:
        if not file.hosts:
            raise ValueError('a topology needs hosts = 4, racks = [["n1", "n2"], ["n3"]] or Slurm\'s SwitchName= lines')
        return uniform_topology(file.hosts, tiers, **values)
    if tiers:
        raise ValueError("give either racks, or hosts and [[switches]]")
    racks = _expand_racks(file.racks)
    if file.hosts not in (0, listed := sum(map(len, racks))):
        raise ValueError(f"hosts is {file.hosts}, but racks lists {listed} hosts; remove hosts")
    return of_racks(racks, file.oversubscription, **values)


def _expand_racks(racks: list[list[str]]) -> list[list[str]]:
    """Expand the host lists in `racks`."""
    expanded: list[list[str]] = []
    listed = 0
    for number, rack in enumerate(racks, 1):
        expanded.append([])
        for names in rack:
            try:
                # "node 1" is more likely a name with a space than two hosts.
                if _INNER_SPACE.search(names) or not (hosts := expand(names, listed)):
                    raise ValueError(f"{shortened(names)} is not a host name; use names without spaces or line breaks")
            except ValueError as error:
                raise ValueError(f"entry {number} of the list 'racks': {error}") from None
            expanded[-1] += hosts
            listed += len(hosts)
    return expanded
