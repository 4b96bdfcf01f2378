"""Functions that compile, in the forms that papers and people write, and the comparison of a plan with its function."""

import numpy as np

import hpcdist
from hpcdist.collectives.run.explicit.function import functions_of
from support.function_styles import HEAD, STYLES, SWING

# Träff's circulant algorithm, on a rotated copy. Its messages are packed wherever they wrap around.
TRAEFF = """
def allreduce(comm, buffer):
    rank, size = comm.rank, comm.size
    parts = np.array_split(buffer, size)
    rotated = [parts[(rank + block) % size] for block in range(size)]
    ends = np.cumsum([0] + [part.size for part in rotated])
    work = np.concatenate(rotated)
    skips = [size]
    while skips[-1] > 1:
        skips.append((skips[-1] + 1) // 2)
    rounds = list(zip(skips, skips[1:]))
    for before, skip in rounds:
        incoming = np.empty(ends[before - skip], buffer.dtype)
        comm.Sendrecv(work[ends[skip] : ends[before]], (rank + skip) % size, 0, incoming, (rank - skip) % size, 0)
        work[: incoming.size] += incoming
    for before, skip in reversed(rounds):
        target = work[ends[skip] : ends[before]]
        comm.Sendrecv(work[: ends[before - skip]], (rank - skip) % size, 1, target, (rank + skip) % size, 1)
    buffer[:] = np.roll(work, sum(part.size for part in parts[:rank]))
"""
BIDIRECTIONAL = """
def allreduce(comm, buffer):
    rank, size = comm.rank, comm.size
    halves = [np.array_split(half, size) for half in np.array_split(buffer, 2)]
    for step in range(2 * (size - 1)):
        requests, arrived = [], []
        for tag, (way, parts) in enumerate(zip((1, -1), halves)):
            target = parts[(rank - way * (step + 1)) % size]
            arrived.append((target, np.empty_like(target)))
            requests.append(comm.Irecv(arrived[-1][1], (rank - way) % size, tag))
            requests.append(comm.Isend(parts[(rank - way * step) % size], (rank + way) % size, tag))
        MPI.Request.Waitall(requests)
        for target, incoming in arrived:
            np.copyto(target, target + incoming if step < size - 1 else incoming)
"""
ALL_AT_ONCE = """
def allreduce(comm, buffer):
    rank, size, parts = comm.rank, comm.size, np.array_split(buffer, comm.size)
    others = [peer for peer in range(size) if peer != rank]
    terms = np.tile(parts[rank], (size, 1))
    MPI.Request.Waitall([comm.Irecv(terms[p], p) for p in others] + [comm.Isend(parts[p], p) for p in others])
    parts[rank][:] = SUM
    MPI.Request.Waitall([comm.Irecv(parts[p], p) for p in others] + [comm.Isend(parts[rank], p) for p in others])
"""
PADDED = """
def allreduce(comm, buffer):
    padded = np.pad(buffer, (0, -buffer.size % comm.size))
    ring(comm, padded)
    buffer[:] = padded[: buffer.size]
"""
LOPSIDED = """
def allreduce(comm, buffer):
    for part in np.split(buffer, [4, 8]):
        ring(comm, part)
"""
PICKED = """
def allreduce(comm, buffer):
    order = np.concatenate(np.array_split(np.arange(buffer.size), 3)[::-1])
    shuffled = buffer[order]
    ring(comm, shuffled)
    buffer[order] = shuffled
"""
RING = STYLES["sendrecv"].replace("def allreduce", "def ring")

FUNCTIONS = {
    "traeff": HEAD + TRAEFF,
    "swing": SWING,
    "bidirectional": HEAD + BIDIRECTIONAL,
    "lopsided": RING + LOPSIDED,
    "rank_order": HEAD + ALL_AT_ONCE.replace("SUM", "sum(terms)"),
    "own_last": HEAD + ALL_AT_ONCE.replace("SUM", "sum([terms[rank-k-2] for k in range(size-1)], terms[rank - 1])"),
    "padded": RING + PADDED,
    "picked": RING + PICKED,
    **{style: STYLES[style] for style in ("sendrecv", "odd_even", "pickled", "polling", "persistent", "torus")},
}  # fmt: skip
MAIN = "ring", "halving_doubling", "binary_blocks"


def name_of(case, folder):
    """Return the part of an algorithm's name after its prefix. All ranks must pass the same `folder`."""
    if case in MAIN:
        return case
    return f"{folder}/{case}.py:allreduce"


def write_functions(comm, folder):
    """Write the functions into rank 0's `folder`, and return it."""
    if comm.rank == 0:
        for case, text in FUNCTIONS.items():
            (folder / f"{case}.py").write_text(text)
    return comm.bcast(folder)


def hard_values(comm, count, dtype):
    """Return this rank's values of many magnitudes, among them infinities, NaNs and negative zeros."""
    random = np.random.default_rng([comm.rank, count])
    values = (random.normal(size=count) * 10.0 ** random.integers(-3, 4, count)).astype(dtype)
    if values.dtype.kind == "f":
        values[2::11] = -0.0
        values[comm.rank + 5 :: 97] = [np.inf, np.nan, -np.inf][comm.rank % 3]
    return values


def bits(values):
    return np.where(values == values, values, 1234).tobytes()  # the payloads of NaNs are not defined


def check_bits(comm, name, count, dtype="float32", put=np.array, get=np.asarray, **options):
    """Check that plans of the compiled function, in place and out of place, give the bits of the function."""
    values = hard_values(comm, count, dtype)
    expected = values.copy()
    with np.errstate(invalid="ignore"):
        for phase in functions_of(f"explicit:{name}"):
            phase(comm, expected)
    for out in (None, put(np.zeros_like(values))):
        buffer = put(values)
        with hpcdist.plan(comm, buffer, out, algorithm=f"compiled:{name}", **options) as plan:
            assert bits(get(buffer)) == bits(values)
            plan() if out is None else (plan.start(), plan.wait())
            assert plan.algorithm == f"compiled:{name}"
        assert bits(get(buffer if out is None else out)) == bits(expected)
