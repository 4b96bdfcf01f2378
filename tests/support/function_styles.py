"""Correct all-reduce functions in the styles that people write. Each is the text of a file with `allreduce`."""

HEAD = "import numpy as np\nfrom mpi4py import MPI\n"

_RING = """
def allreduce(comm, buffer):
    rank = comm.Get_rank()
    size = comm.Get_size()
    right = (rank + 1) % size
    left = (rank - 1) % size
    parts = np.array_split(buffer, size)
    for step in range(2 * (size - 1)):
        outgoing = parts[(rank - step) % size]
        target = parts[(rank - step - 1) % size]
        incoming = np.empty_like(target)
        EXCHANGE
        if step < size - 1:
            target += incoming
        else:
            target[:] = incoming
"""


def ring(*exchange):
    """Return a ring whose step consists of these lines."""
    return HEAD + _RING.replace("EXCHANGE", "\n        ".join(exchange))


SENDRECV = ring("comm.Sendrecv(outgoing, right, 3, incoming, left, 3)")

STYLES = {
    "sendrecv": SENDRECV,
    "nonblocking": ring(
        "sending = comm.Isend([outgoing, MPI.FLOAT], dest=right, tag=step)",
        "receiving = comm.Irecv([incoming, incoming.size, MPI.FLOAT], source=left, tag=step)",
        "receiving.Wait()",
        "sending.Wait()",
    ),
    "odd_even": ring(
        "if rank % 2 == 0:",
        "    comm.Send(outgoing, right)",
        "    comm.Recv(incoming, left)",
        "else:",
        "    comm.Recv(incoming, left)",
        "    comm.Send(outgoing, right)",
    ),
    "pickled": ring("sending = comm.isend(outgoing, right)", "incoming = comm.recv(source=left)", "sending.wait()"),
    "polling": ring(
        "requests = [comm.Irecv(incoming, left), comm.Isend(outgoing, right)]",
        "while not MPI.Request.Testall(requests):",
        "    pass",
    ),
    "doubling": HEAD
    + """
comm = MPI.COMM_WORLD
RANK = comm.rank
SIZE = comm.size

def allreduce(_, buffer):
    power = 1 << (SIZE.bit_length() - 1)
    other = np.empty_like(buffer)
    if RANK >= power:
        comm.Send(buffer, RANK - power, tag=1)
        comm.Recv(buffer, RANK - power, tag=2)
        return
    if RANK + power < SIZE:
        comm.Recv(other, RANK + power, tag=1)
        buffer += other
    mask = 1
    while mask < power:
        other[:] = buffer
        comm.Sendrecv_replace(other, RANK ^ mask, source=RANK ^ mask)
        buffer += other
        mask *= 2
    if RANK + power < SIZE:
        comm.Send(buffer, RANK + power, tag=2)
""",
    "tree": HEAD
    + """
def allreduce(comm, buffer):
    rank = comm.rank
    children = [child for child in (2 * rank + 1, 2 * rank + 2) if child < comm.size]
    incoming = np.empty_like(buffer)
    status = MPI.Status()
    senders = []
    for _ in children:
        comm.Recv(incoming, source=MPI.ANY_SOURCE, tag=5, status=status)
        senders.append(status.Get_source())
        buffer += incoming
    if rank > 0:
        comm.Send(buffer, dest=(rank - 1) // 2, tag=5)
        comm.Recv(buffer, source=(rank - 1) // 2, tag=6)
    for child in senders:
        comm.Send(buffer, dest=child, tag=6)
""",
    "direct": HEAD
    + """
def allreduce(comm, buffer):
    rank = comm.rank
    parts = np.array_split(buffer, comm.size)
    others = [other for other in range(comm.size) if other != rank]
    scratch = [np.empty_like(parts[rank]) for _ in others]
    receives = [comm.Irecv(room, other, 0) for room, other in zip(scratch, others)]
    sends = [comm.Isend(parts[other], other, 0) for other in others]
    for _ in others:
        parts[rank] += scratch[MPI.Request.Waitany(receives)]
    MPI.Request.Waitall(sends)
    receives = [comm.Irecv(parts[other], other, 1) for other in others]
    sends = [comm.Isend(parts[rank], other, 1) for other in others]
    MPI.Request.Waitall(receives + sends)
""",
    "collectives": HEAD
    + """
def allreduce(comm, buffer):
    counts = [len(part) for part in np.array_split(buffer, comm.size)]
    own = np.empty(counts[comm.rank], buffer.dtype)
    comm.Reduce_scatter(buffer, own, counts, op=MPI.SUM)
    comm.Barrier()
    comm.Allgatherv(own, [buffer, counts])
""",
    "two_levels": HEAD
    + """
def allreduce(comm, buffer):
    pair = comm.Split(comm.rank // 2, comm.rank)
    leaders = comm.Split(pair.rank, comm.rank)
    total = np.zeros_like(buffer)
    pair.Reduce(buffer, total, root=0)
    if pair.rank == 0:
        buffer[:] = sum(leaders.allgather(total))
    pair.Bcast(buffer, root=0)
    pair.Free()
    leaders.Free()
""",
    "persistent": HEAD
    + """
PLANS = {}

def allreduce(comm, buffer):
    rank = comm.rank
    size = comm.size
    key = buffer.size
    if key not in PLANS:
        total = np.empty_like(buffer)
        parts = np.array_split(total, size)
        steps = []
        for step in range(2 * (size - 1)):
            outgoing = parts[(rank - step) % size]
            target = parts[(rank - step - 1) % size]
            incoming = np.empty_like(target)
            pair = [comm.Send_init(outgoing, (rank + 1) % size), comm.Recv_init(incoming, (rank - 1) % size)]
            steps.append((pair, incoming, target))
        PLANS[key] = total, steps
    total, steps = PLANS[key]
    total[:] = buffer
    for step, (pair, incoming, target) in enumerate(steps):
        MPI.Prequest.Startall(pair)
        MPI.Request.Waitall(pair)
        if step < size - 1:
            target += incoming
        else:
            target[:] = incoming
    buffer[:] = total
""",
    "cached_total": HEAD
    + """
TOTALS = {}

def allreduce(comm, buffer):
    total = TOTALS.setdefault(buffer.size, np.zeros_like(buffer))
    total.fill(0)
    if comm.rank == 0:
        total += buffer
        for source in range(1, comm.size):
            comm.Recv(buffer, source)
            total += buffer
        buffer[:] = total
    else:
        comm.Send(buffer, 0)
    comm.Bcast(buffer, 0)
""",
    "by_size": SENDRECV.replace("def allreduce", "def ring")
    + """
def medium(comm, buffer):
    total = np.empty_like(buffer)
    comm.Reduce(buffer, total, op=MPI.SUM, root=0)
    if comm.rank == 0:
        buffer[:] = total
    comm.Bcast(buffer, root=0)

def allreduce(comm, buffer):
    if buffer.nbytes < 2048:
        comm.Allreduce(MPI.IN_PLACE, buffer, op=MPI.SUM)
    elif buffer.nbytes < 262144:
        medium(comm, buffer)
    else:
        ring(comm, buffer)
""",
    "by_node": HEAD
    + """
LEVELS = {}

def allreduce(comm, buffer):
    if id(comm) not in LEVELS:
        node = comm.Split_type(MPI.COMM_TYPE_SHARED, comm.rank)
        LEVELS[id(comm)] = node, comm.Split(0 if node.rank == 0 else MPI.UNDEFINED, comm.rank)
    node, leaders = LEVELS[id(comm)]
    total = np.empty_like(buffer)
    node.Reduce(buffer, total, root=0)
    if node.rank == 0:
        buffer[:] = total
        if leaders.size > 1:
            leaders.Allreduce(total, buffer, op=MPI.SUM)
    node.Bcast(buffer, root=0)
""",
    "some_at_a_time": HEAD
    + """
def allreduce(comm, buffer):
    others = [other for other in range(comm.size) if other != comm.rank]
    terms = np.empty((comm.size, buffer.size), buffer.dtype)
    terms[comm.rank] = buffer
    scratch = [np.empty_like(buffer) for _ in others]
    receives = [comm.Irecv(room, other) for room, other in zip(scratch, others)]
    sends = [comm.Isend(buffer, other) for other in others]
    left = len(others)
    while left > 0:
        for index in MPI.Request.Testsome(receives):
            terms[others[index]] = scratch[index]
            left -= 1
    MPI.Request.Waitall(sends)
    buffer[:] = terms.sum(0)
""",
    "strided": HEAD
    + """
def allreduce(comm, buffer):
    rank = comm.rank
    size = comm.size
    for step in range(2 * (size - 1)):
        first = (rank - step) % size
        outgoing = buffer[first::size]
        target = buffer[(first - 1) % size :: size]
        incoming = np.empty(target.size, buffer.dtype)
        kind = MPI.FLOAT.Create_vector(outgoing.size, 1, size)
        kind.Commit()
        comm.Sendrecv([buffer[first:], 1, kind], (rank + 1) % size, recvbuf=incoming, source=(rank - 1) % size)
        kind.Free()
        if step < size - 1:
            target += incoming
        else:
            target[:] = incoming
""",
    "torus": HEAD
    + """
GRIDS = {}

def around(comm, buffer):
    left, right = comm.Shift(0, 1)
    rank = comm.rank
    parts = np.array_split(buffer, comm.size)
    for step in range(2 * (comm.size - 1)):
        target = parts[(rank - step - 1) % comm.size]
        incoming = np.empty_like(target)
        comm.Sendrecv(parts[(rank - step) % comm.size], right, recvbuf=incoming, source=left)
        if step < comm.size - 1:
            target += incoming
        else:
            target[:] = incoming

def allreduce(comm, buffer):
    if id(comm) not in GRIDS:
        grid = comm.Create_cart(MPI.Compute_dims(comm.size, 2), periods=[True, True])
        GRIDS[id(comm)] = grid.Sub([True, False]), grid.Sub([False, True])
    for axis in GRIDS[id(comm)]:
        around(axis, buffer)
""",
}

SWING = (
    HEAD
    + """
from hpcdist.algorithms import supports

def peer(rank, step, size):
    distance = (1 - (-2) ** (step + 1)) // 3
    return (rank + distance if rank % 2 == 0 else rank - distance) % size

def reached(rank, step, size):
    if 1 << step == size:
        return [rank]
    return sorted(reached(rank, step + 1, size) + reached(peer(rank, step, size), step + 1, size))

@supports(lambda size: size.bit_count() == 1)
def allreduce(comm, buffer):
    rank, size = comm.rank, comm.size
    ends = [len(buffer) * block // size for block in range(size + 1)]
    other = np.empty_like(buffer)

    def exchange(partner, sent, received, into):
        kinds = [
            MPI.FLOAT.Create_indexed([ends[b + 1] - ends[b] for b in blocks], [ends[b] for b in blocks]).Commit()
            for blocks in (sent, received)
        ]
        comm.Sendrecv([buffer, 1, kinds[0]], partner, recvbuf=[into, 1, kinds[1]], source=partner)
        for kind in kinds:
            kind.Free()

    steps = range(size.bit_length() - 1)
    for step in steps:
        partner = peer(rank, step, size)
        own = reached(rank, step + 1, size)
        exchange(partner, reached(partner, step + 1, size), own, other)
        for block in own:
            buffer[ends[block] : ends[block + 1]] += other[ends[block] : ends[block + 1]]
    for step in reversed(steps):
        partner = peer(rank, step, size)
        exchange(partner, reached(rank, step + 1, size), reached(partner, step + 1, size), buffer)
"""
)
