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
}
