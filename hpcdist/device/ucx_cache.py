"""Detect a UCX that would send stale data from GPU memory.

UCX caches its registrations by address, and relies on hooks in the GPU's driver to drop those of freed memory. Without
the hooks, it silently sends the old contents once an address is reused. Both the cache and the hooks are observed
here, because UCX also reads its settings from files, and a variable may have changed since MPI was initialized.

conda-forge's UCX has no hooks without CUDA's runtime library. UCX_MEMTYPE_CACHE=n and UCX_RCACHE_ENABLE=n turn its
caches off, but UCX then registers each large message anew. To keep the caches, install conda-forge's `cuda-cudart`,
export only OMPI_MCA_opal_cuda_support=true, and run `hpcdist doctor`. The emulation of CUDA cannot test this.
"""

from __future__ import annotations

import ctypes
import os
from functools import cache

from hpcdist.kernels.device import cupy_with_gpu

# The registration caches that hold GPU memory, by their names in UCX, and the settings that turn them off.
SWITCHES = {"ucp_rcache": "UCX_RCACHE_ENABLE=n", "gdr_copy": "UCX_GDR_COPY_RCACHE=n"}
MEM_TYPE_FREE = 1 << 21  # ucm_event_type_t

_Handler = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)


def active_caches() -> list[str]:
    """Return those of `SWITCHES` that a UCX in this process has created."""
    try:
        look_up = _loaded_ucx().ucs_vfs_path_get_info
    except (OSError, AttributeError):  # no UCX, or one from before these caches
        return []
    look_up.restype = ctypes.c_int8  # ucs_status_t, which is 0 if the path exists
    info = ctypes.create_string_buffer(64)
    return [name for name in SWITCHES if look_up(f"/ucs/rcache/{name}".encode(), info) == 0]


@cache
def stale_cache(gpu: int) -> str:
    """Return why the initialized MPI must not get memory of the GPU with index `gpu`, and the remedy, or ""."""
    caches = active_caches()
    if not caches or _sees_frees(gpu):
        return ""
    return (
        "this MPI's UCX caches GPU memory but does not see it being freed, so it would send stale data; "
        f"export {' '.join(SWITCHES[name] for name in caches)} before the job starts"
    )


def _sees_frees(gpu: int) -> bool:
    """Free a block on the GPU, and return whether UCX has reported that. This synchronizes the GPU."""
    cuda = cupy_with_gpu().cuda
    ucx = _loaded_ucx()
    events = []
    handler = _Handler(lambda kind, _event, _argument: events.append(kind))
    ucx.ucm_set_event_handler(MEM_TYPE_FREE, 0, handler, None)
    try:
        with cuda.Device(gpu):
            cuda.runtime.free(cuda.runtime.malloc(1))
    finally:
        ucx.ucm_unset_event_handler(MEM_TYPE_FREE, handler, None)
    return bool(events)


def _loaded_ucx() -> ctypes.CDLL:
    return ctypes.CDLL("libucs.so.0", os.RTLD_NOLOAD)  # a lookup also searches libucm, which it depends on
