"""Fuzz the collectives on 1 to 9 ranks with random counts, dtypes, operators, algorithms, layouts and topologies.

    PYTHONPATH=tests python -m soak.random_calls --seconds 30 --seed 1 --out results/random-calls

One call in four is an all-reduce with rounding errors, as a plan or a blocking call, also on shared arrays. The others
are the blocking calls of `blocking_cases`, through shared memory or as if on two nodes. Every element on every rank is
compared with a NumPy reference, and an out-of-place call must not modify its input. A failure is reported with all the
parameters needed to reproduce it. The exit code is 1 if any result was incorrect.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import time
from pathlib import Path

from soak.reports import heading, table

RANKS = range(1, 10)
PRIME = 997
COUNTS = (0, 1, 2, 7, 600, 5_000, 200_000)  # the last three are upper bounds for a random count


def draw(luck: random.Random, size: int) -> dict:
    """Return the parameters of a random call, identical on all ranks."""
    from hpcdist import algorithms
    from hpcdist.kernels.reduce import DTYPES, OPS

    count, names = luck.choice(COUNTS), ["auto"] * 3 + [*algorithms.ALLREDUCE, "one_shot", "two_shot:3"]
    algorithm = luck.choice([*names, "shared", "shared:ring"])
    dtype, op = luck.choice([*DTYPES]), luck.choice(OPS)
    return {
        "dtype": dtype,
        "op": op,
        "count": luck.randrange(count) if count > 7 else count,
        "algorithm": algorithm,
        "line": luck.choice([True, False]),
        "out": luck.choice([True, False]),
        "array": "empty" if algorithm.startswith("shared") else luck.choice(["own", "slice", "empty"]),
        "begin": luck.randrange(9),
        "topology": luck.choice([None, None, [rank % 2 for rank in range(size)], [rank // 2 for rank in range(size)]]),
        "seed": luck.randrange(1 << 30),
    }


def compare(result, few, op: str) -> None:
    """Check the first `PRIME` elements against exact arithmetic, and the rest against those, up to rounding."""
    import numpy as np
    from support.buffers import ROUNDING, check

    check(result[:PRIME], few, op)
    again = np.arange(result.size) % PRIME
    if result.dtype.kind in "iu" or op in ("max", "min"):
        np.testing.assert_array_equal(result, result[:PRIME][again])
        return
    magnitudes = np.abs(few.astype(np.float64))
    scale = magnitudes.prod(axis=0) if op == "prod" else magnitudes.sum(axis=0)
    error = np.abs(result.astype(np.float64) - result[:PRIME].astype(np.float64)[again])
    assert (error <= 2.02 * len(few) * ROUNDING[result.dtype.name] * scale[again]).all(), "periodic elements differ"


def run(comm, call: dict) -> str:
    """Make the call. Return "" on success, "refused" for rejected arguments, or this rank's error message."""
    import numpy as np
    from support.buffers import distinct

    import hpcdist

    # 16-bit types have few finite values, so the inputs repeat with a prime period.
    few = distinct(comm.size, min(call["count"], PRIME), call["dtype"], call["op"], call["seed"])
    if call["op"] == "prod" and few.itemsize == 2:  # without their exponents, so that no partial product overflows
        few = np.frexp(few.astype(np.float64))[0].astype(few.dtype)
    values = np.take(few, np.arange(call["count"]) % PRIME, axis=1)

    def array(content):
        shape, dtype, begin = values[0].shape, values.dtype, call["begin"]
        made = {
            "own": lambda: np.empty(shape, dtype),
            "slice": lambda: np.empty(values[0].size + 9, dtype)[begin : begin + values[0].size],
            "empty": lambda: hpcdist.empty(shape, dtype, comm),
        }[call["array"]]()
        made[:] = content
        return made

    buffer, out = array(0), array(0) if call["out"] else None
    how = {"op": call["op"], "algorithm": call["algorithm"]}
    plan = None
    try:
        for _ in range(2):
            buffer[:] = values[comm.rank]
            if call["line"]:
                hpcdist.allreduce(comm, buffer, out=out, **how)
            else:
                plan = plan or hpcdist.plan(comm, buffer, out, topology=call["topology"], **how)
                plan()
            compare(buffer if out is None else out, few, call["op"])
            if out is not None:
                np.testing.assert_array_equal(buffer, values[comm.rank])
    except hpcdist.ArgumentError:
        return "refused"
    except AssertionError as error:
        return f"{str(error)[:300]} ..." if str(error) else "wrong"
    finally:
        if plan:
            plan.close()
    return ""


def run_blocking(comm, case) -> str:
    """Run a case of `blocking_cases` in each way, and a list or dict. Return "" or this rank's error."""
    from support import blocking_cases

    try:
        blocking_cases.run(comm, case)
        blocking_cases.run(comm, case.again(layouts=("plain",)))
        blocking_cases.run(comm, case.again(layouts=blocking_cases.NUMPY))
        blocking_cases.run_collection(comm, case.seed)
        blocking_cases.run(comm, case.again(layouts=blocking_cases.CONTIGUOUS, planned=True))
    except AssertionError as error:
        return f"{str(error)[:300]} ..." if str(error) else "wrong"
    return ""


def ranks(seed: int, seconds: float) -> None:
    """Make random calls for `seconds` seconds, then print a JSON summary on rank 0."""
    from mpi4py import MPI
    from support import blocking_cases

    import hpcdist
    from hpcdist.transport.mpi import transport_of

    comm, apart, luck = MPI.COMM_WORLD, MPI.COMM_WORLD.Dup(), random.Random(seed)
    transport_of(apart).topology = tuple(rank % 2 for rank in range(comm.size))
    transport_of(apart).eager_limit = 20_000
    end, found = time.monotonic() + seconds, {"ranks": comm.size, "calls": 0, "refused": 0, "wrong": []}
    while comm.bcast(time.monotonic() < end):
        if found["calls"] % 4:
            case, two_nodes = blocking_cases.draw(luck, comm.size), luck.random() < 0.5
            call = {"case": repr(case), "two nodes": two_nodes}
            said = comm.allgather(run_blocking(apart if two_nodes else comm, case))
        else:
            call = draw(luck, comm.size)
            said = comm.allgather(run(comm, call))
        found["calls"] += 1
        found["refused"] += "refused" in said
        if wrong := [f"rank {rank}: {words}" for rank, words in enumerate(said) if words not in ("", "refused")]:
            found["wrong"].append({"call": call, "why": wrong})
        if found["calls"] % 50 == 0:
            hpcdist.release(comm)
    if comm.rank == 0:
        print(json.dumps(found))


def main() -> int:
    """Run the fuzzer at every world size and write the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30.0, help="duration per world size")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, help="output directory for the report")
    parser.add_argument("--here", action="store_true", help="run as a rank of the job (internal)")
    asked = parser.parse_args()
    if asked.here:
        ranks(asked.seed, asked.seconds)
        return 0
    rows = []
    wrong: list[dict] = []
    for size in RANKS:
        program = [
            sys.executable,
            __file__,
            "--here",
            "--seconds",
            str(asked.seconds),
            "--seed",
            str(asked.seed + size),
        ]
        start = [sys.executable, "-m", "hpcdist", "run", "-n", str(size), "--", *program]
        done = subprocess.run(start, stdout=subprocess.PIPE, text=True, check=True)
        found = json.loads(done.stdout.splitlines()[-1])
        rows.append((size, found["calls"], found["refused"], len(found["wrong"])))
        print(*rows[-1], sep=" | ", flush=True)
        wrong += [{"ranks": size, **each} for each in found["wrong"]]
    lines = [
        *heading("Randomized calls", " ".join(["python", *sys.argv])),
        *table(("ranks", "calls", "rejected", "incorrect"), rows),
        *(f"- WRONG: {json.dumps(each)}" for each in wrong),
    ]
    if asked.out:
        asked.out.mkdir(parents=True, exist_ok=True)
        (asked.out / "random-calls.md").write_text("\n".join(lines).rstrip() + "\n")
    print(*lines[-len(wrong) :] if wrong else ["all results correct"], sep="\n")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
