"""Open the data set of `--data FILE.py:FUNCTION` on all ranks."""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from mpi4py import MPI
from xxhash import xxh64_hexdigest

from hpcdist.checkpoint.layout import INPUT_SCALING, TARGET_SCALING
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import agree, agree_on, on_all
from hpcdist.train.saving.state import COUNTED_CLASSES, STABLE_DIGESTS, STRUCTURED
from hpcdist.train.settings.config import Config
from hpcdist.util.user_code import load_seeded, names_code

if TYPE_CHECKING:
    from hpcdist.data.from_code import CodeDataset


def open_code(comm: MPI.Intracomm, config: Config, stored: Mapping[str, Any] | None) -> CodeDataset:
    """Open the data set that a user's function returns, and check that the ranks agree on it. Collective."""
    from hpcdist.data.from_code import CodeDataset

    collates = config.collate, config.eval_collate
    data = on_all(
        comm,
        lambda: CodeDataset(
            config.data,
            config.seed,
            *collates,
            skips=config.skip_unreadable > 0,
            batch_sizes=_batch_sizes(config, comm.size, stored),
            workers=config.data_workers,
            rank=comm.rank,
        ),
    )
    data.prefers_flat = stored is not None and STRUCTURED not in stored["data"]
    agree_on(comm, {"the data set": data.form})
    was_repeatable = stored is None or STABLE_DIGESTS not in stored["data"]
    data.is_repeatable = all(comm.allgather(data.is_repeatable))
    if not (data.is_repeatable and was_repeatable):
        on_all(comm, data.identify_stable_parts)
    if len({*comm.allgather(data.digest)}) > 1 and not data.is_repeatable:
        has_same = not data.has_other_samples(comm.bcast(data.stable_digests))
        problem = f"{config.data} returns other samples on each rank, so test samples may be learned; seed its split"
        agree(comm, has_same, problem)
        data.digest = xxh64_hexdigest(data.form.encode())  # no sample identifies such data
    agree_on(comm, {f"the digest of {config.data} (does it seed its randomness?)": data.digest})
    if stored and (stored.get(INPUT_SCALING) or stored.get(TARGET_SCALING)):
        raise AgreedError(f"the checkpoint's model needs scaled features or targets, which {config.data} cannot supply")
    if config.validation > 0:
        on_all(comm, lambda: data.hold_out(config.validation))
    if not data.stated_classes and on_all(comm, lambda: _needs_classes(config)):
        trained = stored["data"] if stored and stored["data"]["digest"] == data.digest else {}
        data.classes = trained.get(COUNTED_CLASSES) or _count_classes(comm, data)
    return data


def _batch_sizes(config: Config, ranks: int, stored: Mapping[str, Any] | None) -> list[int]:
    """Return the sizes that a micro-batch may have, the most likely first. Some ranks may take no samples."""
    most = max(1, ranks // config.pp - config.shadow)
    counts = [config.micro_batches] if config.reproducible else [most * config.parts]
    if stored:  # an evaluation may have fewer ranks than the training had
        counts.append(max(1, stored.get("execution", {}).get("ranks", 1) // config.pp - config.shadow) * config.parts)
    if config.preset:
        counts += [count * config.parts for count in range(most, 0, -1) if config.batch % count == 0]
    return [*dict.fromkeys(math.ceil(config.batch / count) for count in (*counts, 1))]


def _needs_classes(config: Config) -> bool:
    return not names_code(config.model) or "classes" in inspect.signature(load_seeded(config.model)).parameters


def _count_classes(comm: MPI.Intracomm, data: CodeDataset) -> int:
    """Read every sample on one of the ranks, and return the number of classes. Collective."""
    data.notes.append(
        f"every sample of {data.path} was read to count the classes; an attribute `classes` of the training set "
        "avoids that"
    )
    return 1 + max(comm.allgather(on_all(comm, lambda: data.largest_label(comm.rank, comm.size))))
