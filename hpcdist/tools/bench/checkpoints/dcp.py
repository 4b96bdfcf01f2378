"""Helper process that runs torch.distributed.checkpoint commands. It needs torch, but not hpcdist.

The protocol is one JSON object per line on stdin and stdout. The first line gives the rank, world size, rendezvous
address and the directory of the arrays to checkpoint. Each further line is a command and gets a one-line reply.
"""

from __future__ import annotations

import json
import mmap
import os
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import checkpoint

State = dict[str, torch.Tensor]


def mapped(folder: Path) -> State:
    """Memory-map each array file in `folder` as a tensor, so that PyTorch saves the same memory as the MPI ranks."""
    files = sorted(folder.iterdir())
    return {
        path.name: torch.from_file(str(path), shared=True, size=path.stat().st_size // 8, dtype=torch.int64)
        for path in files
    }


def save(state: State, path: str) -> dict[str, float]:
    """Save `state` to `path` with torch.distributed.checkpoint, and return the blocking and total times in seconds.

    The two times are equal, because the save is synchronous.
    """
    dist.barrier()
    began = time.perf_counter()
    checkpoint.save(dict(state), storage_writer=checkpoint.FileSystemWriter(path))
    seconds = time.perf_counter() - began
    return {"blocking": seconds, "total": seconds}


def save_in_background(state: State, path: str) -> dict[str, float]:
    """Save `state` with `async_save`, wait for completion, and return the blocking and total times in seconds."""
    dist.barrier()
    began = time.perf_counter()
    pending = checkpoint.async_save(dict(state), storage_writer=checkpoint.FileSystemWriter(path))
    blocking = time.perf_counter() - began
    pending.result()
    return {"blocking": blocking, "total": time.perf_counter() - began}


def load(state: State, path: str, ranks: int) -> dict[str, Any]:
    """Load the checkpoint at `path` on the first `ranks` processes; return the time and whether it equals `state`."""
    group = dist.new_group(list(range(ranks)))
    if dist.get_rank() >= ranks:
        return {"seconds": 0.0, "equal": True}
    into = {name: torch.zeros_like(values) for name, values in state.items()}
    for values in into.values():
        values.fill_(1)  # fault the pages in before timing
    dist.barrier(group)
    with tempfile.TemporaryFile(dir=path, buffering=0) as file:  # as `files.prefault_page_cache` for the other methods
        file.truncate(sum(values.nbytes for values in state.values()) // ranks)
        while file.read(1 << 20):
            pass
    dist.barrier(group)
    began = time.perf_counter()
    checkpoint.load(into, storage_reader=checkpoint.FileSystemReader(path), process_group=group)
    seconds = time.perf_counter() - began
    return {"seconds": seconds, "equal": all(torch.equal(into[name], state[name]) for name in state)}


COMMANDS: dict[str, Callable[..., dict[str, Any]]] = {
    "save": save,
    "save_in_background": save_in_background,
    "load": load,
}


def answer(state: State, line: str) -> dict[str, Any]:
    """Execute the JSON command in `line` and return its reply. An exception becomes an `error` reply."""
    command = json.loads(line)
    try:
        return COMMANDS[command.pop("do")](state, **command)
    except Exception as error:
        return {"error": f"{type(error).__name__}: {error}"}


def main() -> None:
    """Join the Gloo process group and serve commands until stdin is closed."""
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # keep library output out of the reply stream
    rank_info = json.loads(sys.stdin.readline())
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        init_method=f"tcp://{rank_info['address']}:{rank_info['port']}",
        rank=rank_info["rank"],
        world_size=rank_info["size"],
        timeout=timedelta(minutes=5),
    )
    state = mapped(Path(rank_info["folder"]))
    for values in state.values():
        values[:: mmap.PAGESIZE // 8].sum()  # fault the pages in, so that the first save does not pay for it
    print(json.dumps({"version": torch.__version__}), file=answers)
    for line in sys.stdin:
        print(json.dumps(answer(state, line)), file=answers)


if __name__ == "__main__":
    main()
