"""Distributed validation of the whole data set before the first training step."""

from __future__ import annotations

from collections.abc import Sequence

from mpi4py import MPI
from xxhash import xxh64_hexdigest

from hpcdist.data.dataset import BlockSummary, Dataset
from hpcdist.mpi.collective_errors import agree_on, on_all


def validate_dataset(comm: MPI.Intracomm, data: Dataset, before: Dataset | None = None) -> None:
    """Validate every sample and label, and check that all ranks see the same data. Collective over `comm`.

    Ranks that opened the same file split the work. Separate copies, such as on node-local disks, are each validated,
    and their digests are compared.

    Args:
        comm: All ranks.
        data: The data set, open on every rank.
        before: A data set that was already validated. If the files are unchanged, its results are reused.

    Raises:
        AgreedError: On all ranks, if a sample or label is invalid, or the data differs between ranks.
    """
    agree_on(comm, {"the data set": data.form, "the number of samples": data.sizes})
    known = before.found if before and before.identity == data.identity else ()
    everywhere = comm.allreduce(bool(known), MPI.LAND)
    data.apply_summaries(known if everywhere else _share(comm, data))
    agree_on(comm, {"the digest of the data set": data.digest})
    agree_on(comm, {"the digest of the validation set": xxh64_hexdigest(repr(data.found).encode())})


def _share(comm: MPI.Intracomm, data: Dataset) -> Sequence[BlockSummary]:
    """Validate the data set block by block, dividing the blocks among the ranks that opened the same file.

    Return the validation results of all blocks, in order. Collective.
    """
    owners = comm.allgather(data.identity)
    together = [rank for rank, identity in enumerate(owners) if identity == data.identity]
    blocks = data.blocks()
    mine = blocks[together.index(comm.rank) :: len(together)]
    found = comm.allgather(on_all(comm, lambda: [data.validate_block(*block) for block in mine]))
    return [found[together[number % len(together)]][number // len(together)] for number in range(len(blocks))]
