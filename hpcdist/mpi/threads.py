"""Choice of the BLAS thread count, so that the ranks of a node do not oversubscribe its cores."""

from __future__ import annotations

import os
from collections import Counter

from mpi4py import MPI
from threadpoolctl import threadpool_info

from hpcdist.mpi.world import node_of
from hpcdist.util.host.placement import physical_cores


def threads_per_rank(comm: MPI.Intracomm) -> int:
    """Return the number of BLAS threads per rank: the smallest share of cores of any rank. Collective over `comm`.

    A core in the affinity mask of k ranks counts 1/k for each of them, which handles both bound and unbound ranks. The
    result is at least 1 and at most the BLAS library's current thread count. Hardware threads are not cores.
    """
    mine = physical_cores(os.sched_getaffinity(0))
    node = node_of(comm)
    users = Counter(core for cores in node.allgather(mine) for core in cores)
    node.Free()
    cores = sum(1 / users[core] for core in mine)
    unlimited = max((pool["num_threads"] for pool in threadpool_info()), default=1)
    return min(comm.allgather(max(1, min(int(cores + 1e-9), unlimited))))
