"""Work out the machine on which a log was measured, from the log and the user's options, and what to expect of it."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path

from hpcdist.simulate import libraries, nccl, topology_file
from hpcdist.simulate.gpus import GPUS
from hpcdist.simulate.mpi_library import POINT_TO_POINT, MpiLibrary
from hpcdist.simulate.nccl import Forced, Nccl
from hpcdist.simulate.network import Network
from hpcdist.simulate.step_costs import Prediction
from hpcdist.simulate.topology import PRESETS, Topology, named
from hpcdist.sweep.logs.curve import Curve
from hpcdist.util.text_files import printable

GBIT = 1e9 / 8
_GPU_TYPE = re.compile(rf"\b({'|'.join(GPUS)})\b", re.IGNORECASE)
_CARD = re.compile(r"PCIe|\bNVL\b", re.IGNORECASE)  # such GPUs have no NVSwitch, and their hosts differ widely
_NCCL_ALGORITHMS = {"ring": nccl.RING, "tree": nccl.TREE, "nvls": nccl.NVLS, "nvlstree": nccl.NVLS}


class UndecidedError(Exception):
    """A table cannot be judged. The message says what the user has to add."""


class NoModelError(UndecidedError):
    """A table cannot be judged, whatever the user adds."""


@dataclass(frozen=True)
class Given:
    """The user's description of the job and the machine. An empty or zero field is not given."""

    topology: str = ""
    collective: str = ""
    ranks: int = 0
    ranks_per_host: int = 0
    nics: int = 0
    nic_gbit: float = 0.0
    same_host: bool = False
    algorithms: tuple[str, ...] = ()
    protocol: str = ""

    def complete(self, curve: Curve) -> Curve:
        """Return `curve` with the facts that its log lacks. What the log says takes precedence."""
        found = replace(curve, collective=curve.collective or self.collective, ranks=curve.ranks or self.ranks)
        found.ranks_per_host = curve.ranks_per_host or self.ranks_per_host
        found.notes = [*curve.notes]
        for option, given, logged in (
            ("--collective", self.collective, found.collective),
            ("--ranks", self.ranks, found.ranks),
            ("--ranks-per-host", self.ranks_per_host, found.ranks_per_host),
        ):
            if given and given != logged and found.collective not in POINT_TO_POINT:
                found.notes.append(f"{option} {given} does not apply to this table, for which the log says {logged}")
        return found


@dataclass(frozen=True)
class Machine:
    """The machine to which one table is compared.

    Attributes:
        topology: The hosts that the job used.
        ranks: Number of ranks in the simulation.
        forced: Settings that restricted NCCL's choice.
        assumptions: What neither the log nor the user has said.
        network_assumed: Whether the NICs are among the assumptions.
    """

    topology: Topology
    ranks: int
    forced: Forced
    assumptions: tuple[str, ...] = ()
    network_assumed: bool = False

    @property
    def uses_network(self) -> bool:
        """Whether the ranks span several hosts or NVLink domains."""
        return self.ranks > self.topology.domain_ranks

    def expect(self, curve: Curve, topology: Topology | None = None) -> list[Prediction]:
        """Return the prediction for each point of `curve`, on this machine or on a changed `topology` of it."""
        network = Network(topology or self.topology)
        library: libraries.Library = MpiLibrary(network, self.ranks)
        if curve.nccl:  # losing a NIC does not change how the others are attached
            library = Nccl(network, self.ranks, self.forced, self.topology.nics < self.topology.ranks)
        return [library.predictions(curve.collective, curve.nbytes(point))[0] for point in curve.points]

    def describe(self) -> str:
        """Return the hardware in one line."""
        topology = self.topology
        hosts, what = len(topology.hosts), topology.gpu.upper() or "ranks"
        parts = [f"{hosts} x {min(self.ranks, topology.ranks)} {what}"]
        if topology.ranks > 1 and topology.inside < float("inf"):
            within = f"NVLink domains of {topology.domain_ranks}" if topology.domain > 1 else "a host"
            parts.append(f"{topology.inside / 1e9:.0f} GB/s per rank within {within}")
        if self.uses_network:
            parts.append(f"{topology.nics} x {topology.nic / GBIT:.3g} Gbit/s per host")
        if topology.memory:
            parts.append(f"{topology.memory / 1e9:.0f} GB/s of memory bandwidth per host")
        return ", ".join(parts)


def machine_of(curve: Curve, given: Given) -> Machine:
    """Return the machine of a table that `Given.complete` has completed.

    Raises:
        UndecidedError: If the log and the options do not say enough, or the table has no model.
        ValueError: If the options are invalid, or contradict the log.
    """
    _check_job(curve, given)
    name, assumptions = given.topology or _preset_of(curve), []
    whole = named(name, 1) if name in PRESETS else topology_file.load(Path(name))
    logged = _gpu_type(curve)
    if logged and whole.gpu and logged != whole.gpu:
        curve.notes.append(f"the log names the GPU {curve.device}, but the topology has the {whole.gpu.upper()}")
    per_host = curve.ranks_per_host or whole.ranks
    ranks = curve.ranks
    if curve.collective in POINT_TO_POINT:
        together = curve.hosts == 1 or (not curve.hosts and given.same_host)
        ranks, per_host = 2, 2 if together else 1
        if not curve.hosts and not together:
            assumptions.append("the two ranks were on different hosts; otherwise give --same-host")
    elif not curve.ranks_per_host and ranks > 1:
        assumptions.append(f"each host had {min(ranks, per_host)} ranks; otherwise give --ranks-per-host")
    hosts = -(-ranks // per_host)
    if name in PRESETS:
        whole = named(name, hosts * whole.ranks)
    elif hosts > len(whole.hosts):
        raise ValueError(f"the log has {hosts} hosts, but {printable(name)} has only {len(whole.hosts)}")
    # NCCL uses only the NICs that are close to the GPUs of the job.
    nics = given.nics or (min(whole.nics, per_host) if whole.gpu else whole.nics)
    topology = with_nics(replace(whole, ranks=per_host).of(ranks), nics, given.nic_gbit * GBIT or whole.nic)
    topology = libraries.for_library(libraries.NCCL if curve.nccl else libraries.MPI, topology)
    machine = Machine(topology, ranks, _forced(curve, given))
    unknown_network = not given.topology and machine.uses_network and not (given.nics and given.nic_gbit)
    if unknown_network and per_host != whole.ranks:
        raise UndecidedError(
            f"the log does not describe the network, and {per_host} GPUs per host is no standard design; give --nics "
            "(per host) and --nic-gbit, or --topology FILE"
        )
    if unknown_network:
        assumptions.append("the NICs are those of NVIDIA's reference design; otherwise give --nics and --nic-gbit")
    if not given.topology and topology.domain > 1 and hosts > 1:
        assumptions.append(f"the hosts fill NVLink domains of {topology.domain_ranks} GPUs in order")
    return replace(machine, assumptions=tuple(assumptions), network_assumed=unknown_network)


def with_nics(topology: Topology, nics: int, rate: float) -> Topology:
    """Return `topology` with other NICs. The links between switches keep their oversubscription."""
    factor = nics * rate / (topology.nics * topology.nic)
    tiers = tuple(replace(tier, rate=tier.rate * factor) for tier in topology.tiers)
    return replace(topology, nics=nics, nic=rate, tiers=tiers)


def _check_job(curve: Curve, given: Given) -> None:
    """Raise an `UndecidedError` that lists everything that is missing."""
    modelled = Nccl.collectives if curve.nccl else MpiLibrary.collectives
    if curve.collective and curve.collective not in modelled:
        raise NoModelError(f"the simulator has no model of {curve.collective} for {'NCCL' if curve.nccl else 'MPI'}")
    if curve.groups > 1:
        raise NoModelError(f"the ranks ran in {curve.groups} separate groups; run the benchmark with one group")
    if curve.device and not curve.nccl and curve.collective not in POINT_TO_POINT:
        raise NoModelError("the simulator has no model of MPI collectives on GPU buffers")
    if curve.ranks == 1:
        raise NoModelError("a single rank sends nothing; check that the benchmark was built with MPI (MPI=1)")
    if curve.ranks > libraries.MAX_RANKS:
        raise NoModelError(f"at most {libraries.MAX_RANKS:,} ranks can be simulated")
    missing = {
        "the collective (--collective)": not curve.collective,
        "the number of ranks (-n)": not curve.ranks,
        f"the hardware (--topology with one of {', '.join(PRESETS)}, or a file)": not (
            given.topology or _preset_of(curve)
        ),
    }
    if asked := [what for what, lacking in missing.items() if lacking]:
        unknown = curve.device not in ("", "GPU") and not (given.topology or _preset_of(curve))
        why = f"there is no preset for hosts with {curve.device}; " * unknown
        raise UndecidedError(f"{why}please give {' and '.join(asked)}")


def _gpu_type(curve: Curve) -> str:
    types = {each.lower() for each in _GPU_TYPE.findall(curve.device)}
    return types.pop() if len(types) == 1 else ""


def _preset_of(curve: Curve) -> str:
    return "" if _CARD.search(curve.device) else _gpu_type(curve)


def _forced(curve: Curve, given: Given) -> Forced:
    """Return the restrictions of NCCL's choice, from the options or else from the variables in the log."""
    if curve.collective in ("alltoall", "sendrecv"):
        return Forced()
    words = curve.settings.get("NCCL_ALGO", "").lower()
    listed = {_NCCL_ALGORITHMS[each] for each in words.lstrip("^").split(",") if each in _NCCL_ALGORITHMS}
    allowed = set(nccl.ALGORITHMS) - listed if words.startswith("^") or not listed else listed
    if curve.settings.get("NCCL_NVLS_ENABLE") == "0":
        allowed.discard(nccl.NVLS)
    algorithms = given.algorithms or tuple(sorted(allowed))
    protocol = given.protocol or curve.settings.get("NCCL_PROTO", "").lower()
    return Forced(algorithms if curve.collective == "allreduce" else (), protocol if protocol in nccl.PROTOCOLS else "")
