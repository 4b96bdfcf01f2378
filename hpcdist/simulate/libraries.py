"""Choose the model of a communication library, and state the error to expect from it."""

from __future__ import annotations

from dataclasses import replace

from hpcdist.simulate.mpi_library import MpiLibrary
from hpcdist.simulate.nccl import Nccl
from hpcdist.simulate.topology import HOST_MEMORY, Topology

Library = Nccl | MpiLibrary
LIBRARIES = NCCL, MPI = Nccl.name, MpiLibrary.name
MAX_RANKS = 1 << 17

# Summaries of docs/predicting.md. `hpcdist bench accuracy` computes the figures.
EXPECTED_ERROR = {
    NCCL: "about 10 % from 64 MiB up and 25 % below; a factor of 2 or more if the topology's latency is wrong",
    MPI: "a factor of 2; real MPI libraries are up to 30 times slower at sizes for which they choose badly",
    "schedule": "a few percent on virtual hosts; not validated for hpcdist's algorithms on physical clusters",
    "step": "about 15 %; up to 30 % with experts or long sequences, and 40 % below a billion parameters",
}


def for_library(library: str, topology: Topology) -> Topology:
    """Return `topology` with the defaults that a library's model needs: MPI is always limited by host memory."""
    return replace(topology, memory=topology.memory or HOST_MEMORY) if library == MPI else topology
