"""Checkpoints of one's own, saved on 2 ranks: `store.py make` writes them, `store.py go-on FOLDER` checks one and saves the next."""

import sys
from pathlib import Path

import hpcdist.checkpoint
import numpy as np
from hpcdist.checkpoint import PerRank, Sharded, Store
from hpcdist.schedule.layout import Layout
from mpi4py import MPI

FACTS = {"learning_rate": 0.1, "note": "größer", "best": float("inf")}


def rows(step, count, dtype):
    return (np.arange(count * 3).reshape(count, 3) + step).astype(dtype)


def shard(comm, whole):
    layout = Layout.sharded(len(whole), range(comm.size))
    first = sum(layout.rows(rank) for rank in range(comm.rank))
    return Sharded(whole[first : first + layout.rows(comm.rank)].copy(), layout)


def sharded(comm, step):
    """Even and uneven shards, an empty one, and a replicated array. Restored on any number of ranks."""
    wholes = {"even": rows(step, 6, np.float64), "uneven": rows(step, 7, np.int16), "one": rows(step, 1, np.complex64)}
    return {"whole": rows(step, 5, np.float32)} | {name: shard(comm, whole) for name, whole in wholes.items()}


def per_rank(comm, step):
    return {"own": PerRank(rows(step + 100 * comm.rank, 2 + comm.rank, np.int64)), "mask": np.arange(5) > step}


def nested(comm, step):
    return {
        "model": {
            "layers": [{"weight": rows(step, 4, np.float32)}, {"weight": shard(comm, rows(step, 5, np.float16))}]
        },
        "optimizer": {
            "state": {0: {"mean": rows(step, 2, np.float32)}},
            "betas": (0.9, step / 10),
            "name": f"größer {step}",
        },
        "epoch": step,
        "done": step > 1,
        "nothing": None,
    }


def state_dicts(comm, step):
    """Step 0 has an optimizer without state, as a program has before it restores."""
    import torch

    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01 * (1 + step))
    for number, each in enumerate(model.parameters()):
        each.data = torch.arange(float(each.numel())).view_as(each) * step + number
        if step:
            optimizer.state[each] = {
                "step": torch.tensor(float(step)),
                "exp_avg": each.data / 2,
                "exp_avg_sq": each.data**2,
            }
    model[1].num_batches_tracked += step
    half = (torch.arange(6) * step).to(torch.bfloat16)
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "half": half}


def plain(value):
    """Return a value in a form that == compares with its types."""
    if isinstance(value, (Sharded, PerRank)):
        return plain(value.values)
    if isinstance(value, dict):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(map(plain, value))
    return (str(value.dtype), value.tolist()) if hasattr(value, "dtype") else (type(value), value)


KINDS = {"sharded": sharded, "per-rank": per_rank, "nested": nested, "torch": state_dicts}
comm = MPI.COMM_WORLD
if sys.argv[1] == "make":
    for name, state in KINDS.items():
        with Store(comm, Path("store", name), keep=1, compression="gzip" if name == "nested" else "none") as store:
            store.save(2, state(comm, 2), FACTS)
else:
    folder = Path(sys.argv[2])
    state = KINDS[folder.name]
    if state is per_rank:  # only on as many ranks as saved it
        comm = comm.Split(0 if comm.rank < 2 else MPI.UNDEFINED)
        if not comm:
            sys.exit()
    with Store(comm, folder, keep=2) as store:
        checkpoint, damaged = store.newest()
        assert checkpoint and checkpoint.step == 2 and not damaged and checkpoint.facts == FACTS
        found = state(comm, 0)
        assert plain(found) != plain(state(comm, 2))
        store.restore(checkpoint, found)
        assert plain(found) == plain(state(comm, 2)), f"restored {plain(found)}"
        if state is sharded:
            whole = {"uneven": rows(0, 7, np.int16)}
            store.restore(checkpoint, whole)
            assert (
                plain(whole["uneven"])
                == plain(hpcdist.checkpoint.read(checkpoint)["uneven"])
                == plain(rows(2, 7, np.int16))
            )
        store.save(3, state(comm, 3), {})
