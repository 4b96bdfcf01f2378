"""Read which hosts share a rack from Slurm's topology.conf or from the output of `scontrol show topology`.

Slurm's tree and block topologies are supported. Only the lowest level is read: each leaf switch or base block counts as
one rack.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from reprlib import repr as shortened

from hpcdist.util.hostlist import expand
from hpcdist.util.text_files import TextFileError, printable, suggestion

COMMAND = "scontrol show topology"
TIMEOUT = 60  # seconds to wait for Slurm's controller
NO_PLUGIN = "No topology information"  # how scontrol's answer starts on a cluster without a topology plugin

_RECORDS = ("SwitchName", "BlockName", "AggregatedBlock", "BlockSizes")  # a line has exactly one of these keys
_KEYS = {key.lower(): key for key in (*_RECORDS, "Nodes", "Switches", "Level", "LinkSpeed", "BlockIndex", "BlockSize")}
_RECOGNIZED = re.compile(rf"^[^#\n]*?\b({'|'.join(_RECORDS)})[ \t]*=", re.IGNORECASE | re.MULTILINE)
_FIELD = re.compile(r'(\w+)\s*=(?:\s+(?=\w+\s*=)|\s*(?:"([^"]*)"|((?:,\s+(?!\w+\s*=)|\S)*+)))\s*')


def is_slurm(text: str) -> bool:
    """Return whether `text` looks like a Slurm topology: it has an entry such as SwitchName= or BlockName=."""
    return bool(_RECOGNIZED.search(text))


def racks_of(text: str, where: str) -> list[list[str]]:
    """Parse a Slurm topology and return the hosts of each rack (a leaf switch or, in a block topology, a base block).

    A host that is listed in several racks is assigned to the first.

    Args:
        text: The content of topology.conf, or the output of `scontrol show topology`.
        where: The name of the file, for errors.

    Raises:
        TextFileError: If a line is invalid, or no line lists a host.
    """
    racks: list[list[str]] = []
    seen: set[str] = set()
    listed = 0
    for number, line in _logical_lines(text):
        try:
            hosts = expand(_leaf_hosts(_fields(line)), listed)
        except ValueError as error:
            raise TextFileError(f"{where}, line {number}: {error}") from None
        listed += len(hosts)
        if rack := [host for host in dict.fromkeys(hosts) if host not in seen]:
            racks.append(rack)
            seen.update(rack)
    if not racks:
        raise TextFileError(f"{where}: no leaf switch or block has Nodes=; give the whole output of `{COMMAND}`")
    return racks


def query() -> list[list[str]]:
    """Ask Slurm for the hosts of each rack. The list is empty if the cluster has no topology of trees or blocks.

    Raises:
        ValueError: If scontrol is missing, fails, or prints an invalid topology.
    """
    advice = "give --topology or --cluster"
    try:
        done = subprocess.run(
            COMMAND.split(), capture_output=True, text=True, errors="replace", timeout=TIMEOUT, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ValueError(f"cannot get the topology from Slurm ({error}); {advice}") from None
    if NO_PLUGIN in done.stdout + done.stderr or re.match(r"\s*(Ring|Torus)Name=", done.stdout):
        return []
    if done.returncode:
        cause = printable("; ".join(done.stderr.strip().splitlines())) or f"exit status {done.returncode}"
        raise ValueError(f"cannot get the topology from Slurm ({cause}); {advice}")
    return racks_of(done.stdout, f"`{COMMAND}`") if done.stdout.strip() else []


def _logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield (line number, content) without comments and blank lines, joining lines that end in a backslash."""
    parts: list[str] = []
    for number, line in enumerate([*text.split("\n"), ""], 1):
        content = line.partition("#")[0].rstrip()
        parts.append(content.removesuffix("\\"))
        if not content.endswith("\\"):
            joined = "".join(parts).strip()
            if joined and not joined.endswith(COMMAND):  # output that is copied from a terminal includes the prompt
                yield number - len(parts) + 1, joined
            parts = []


def _fields(line: str) -> dict[str, str]:
    """Parse the Key=value pairs of one line of a Slurm topology. Keys may have any case, and are normalized."""
    if line.split(maxsplit=1)[0].lower() == "include":
        raise ValueError(f"Include is not supported; give the output of `{COMMAND}` instead")
    fields: dict[str, str] = {}
    position = 0
    while position < len(line):
        match = _FIELD.match(line, position)
        if not match:
            raise ValueError(f"expected Key=value, got {shortened(line[position:])}; quote a value that has spaces")
        key = _KEYS.get(match[1].lower())
        if not key:
            raise ValueError(f"unknown key {shortened(match[1])}; {suggestion(match[1], _KEYS.values())}")
        if key in fields:
            raise ValueError(f"{key} is given twice; write one switch or block per line")
        value = match[2] or match[3] or ""
        fields[key], position = "" if value == "(null)" else value, match.end()
    return fields


def _leaf_hosts(fields: dict[str, str]) -> str:
    """Return the Nodes= value of a Slurm topology line that defines a leaf switch or base block; otherwise ""."""
    if sum(key in fields for key in _RECORDS) != 1:
        raise ValueError("a line must have exactly one SwitchName= or BlockName=; end a continued line with \\")
    if "BlockName" in fields:
        return fields.get("Nodes", "")
    if "SwitchName" not in fields:
        return ""
    if "Level" in fields:  # scontrol also lists all hosts below the higher switches
        if not fields["Level"].isdecimal():
            raise ValueError(f"Level must be an integer, got {shortened(fields['Level'])}")
        return fields.get("Nodes", "") if int(fields["Level"]) == 0 else ""
    if ("Nodes" in fields) == ("Switches" in fields):
        raise ValueError("a switch must have either Nodes= or Switches=")
    return fields.get("Nodes", "")
