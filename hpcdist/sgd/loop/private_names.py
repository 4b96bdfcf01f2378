"""Check, when a run is created, the private names of other libraries that it will need later."""

from __future__ import annotations

import sys
from collections.abc import Callable
from operator import attrgetter
from typing import Any

OF_TENSORS = ("_version", "_base", "_nnz")
OF_DDP = (
    *("_pre_forward", "_post_forward", "_has_rebuilt_buckets", "_get_ddp_logging_data", "reducer._rebuild_buckets"),
    *("logger.set_runtime_stats_and_log", "require_forward_param_sync", "parameters_to_ignore"),
)
OF_MODULES = (  # the module, the name, and what is lost without it
    (
        "torch.utils.data.dataloader",
        "DataLoader._get_iterator",
        "a stop signal may end the loaders' workers, and with them the run",
    ),
    ("torch.utils.data.dataloader", "_BaseDataLoaderIter", "a loader that a resume starts over goes unnoticed"),
    ("cupy.random._generator", "_random_states", "CuPy's random numbers differ after a resume"),
)


def check_private_names(warn: Callable[[str], None]) -> None:
    """Warn of what the imported libraries lack. Raise ValueError if the run cannot work without it."""
    if "torch" in sys.modules and (name := _missing(sys.modules["torch"].Tensor, OF_TENSORS)):
        raise ValueError(f"Run needs Tensor.{name}, which this version of PyTorch lacks; update hpcdist")
    for module, name, loss in OF_MODULES:
        if module in sys.modules and _missing(sys.modules[module], (name,)):
            warn(f"this version of {module} lacks {name}, so {loss}; update hpcdist")


def has_private_names(ddp: Any, warn: Callable[[str], None]) -> bool:
    """Return whether the buckets of a DDP wrapper can be saved and restored, and warn if they cannot."""
    if name := _missing(ddp, OF_DDP if hasattr(ddp, "reducer") else OF_DDP[-2:]):
        warn(f"this version of DDP lacks {name}, so a resume may round sums differently; update hpcdist")
    return not name


def _missing(owner: Any, names: tuple[str, ...]) -> str | None:
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError:
            return name
    return None
