"""A little program for each of mpi4py's point-to-point calls, and for each way to complete requests.

Each is a function of (comm, MPI) that is correct on any number of ranks, even if MPI buffers no message. Every rank
sends one message to the next, and returns plain values. `xp` may be CuPy, and `count` is the number of elements.
"""

from contextlib import contextmanager
from functools import partial

import numpy as np

TAG = 7
COUNT = 5


class Ring:
    """A rank's neighbours, its message, and a larger buffer for the one that it gets."""

    def __init__(self, comm, MPI, xp, count):
        self.comm = comm
        self.MPI = MPI
        self.right = (comm.rank + 1) % comm.size
        self.left = (comm.rank - 1) % comm.size
        self.outgoing = xp.arange(count, dtype=np.float32) + 100 * comm.rank
        self.incoming = xp.zeros(count + 2, np.float32)
        self.object = {"rank": comm.rank, "values": [*range(count)]}
        self.status = MPI.Status()
        if xp is not np:
            xp.cuda.get_current_stream().synchronize()

    def typed(self):
        return self.incoming.tolist(), *self.envelope(), self.status.Get_count(self.MPI.FLOAT)

    def envelope(self):
        return self.status.Get_source(), self.status.Get_tag()

    @contextmanager
    def sending(self, name):
        """Send the message for the receive `name` during the block."""
        is_pickled = name.islower()
        send = self.comm.isend if is_pickled else self.comm.Isend
        request = send(self.object if is_pickled else self.outgoing, self.right, TAG)
        yield
        request.Wait()

    @contextmanager
    def buffer_for(self, name):
        """Attach a buffer if the send `name` needs one."""
        if "bsend" in name.lower():
            self.MPI.Attach_buffer(bytearray(8 * self.outgoing.size + 4096))
        yield
        if "bsend" in name.lower():
            self.MPI.Detach_buffer()


def typed_send(ring, name):
    receive = ring.comm.Irecv(ring.incoming, ring.left, TAG)
    ring.comm.Barrier()  # a ready send needs its receive
    with ring.buffer_for(name):
        request = getattr(ring.comm, name)(ring.outgoing, dest=ring.right, tag=TAG)
        if name.endswith("_init"):
            request.Start()
        if request is not None:
            request.Wait()
        receive.Wait(ring.status)
    if name.endswith("_init"):
        request.Free()
    return ring.typed()


def pickled_send(ring, name):
    receive = ring.comm.irecv(bytearray(8 * ring.outgoing.size + 4096), ring.left, TAG)
    with ring.buffer_for(name):
        request = getattr(ring.comm, name)(ring.object, ring.right, tag=TAG)
        result = None if request is None else request.wait()
        return result, receive.wait(ring.status), ring.envelope()


def typed_receive(ring, name):
    with ring.sending(name):
        if name == "Recv":
            ring.comm.Recv([ring.incoming, ring.MPI.FLOAT], status=ring.status)
            return ring.typed()
        request = getattr(ring.comm, name)(ring.incoming, tag=TAG)
        if name == "Recv_init":
            request.Start()
        while not request.Test(ring.status):
            pass
        if name == "Recv_init":
            request.Free()
    return ring.typed()


def pickled_receive(ring, name):
    with ring.sending(name):
        if name == "recv":
            return ring.comm.recv(source=ring.left, status=ring.status), ring.envelope()
        request = ring.comm.irecv(8 * ring.outgoing.size + 4096)
        while not (outcome := request.test(ring.status))[0]:
            pass
    return outcome[1], ring.envelope()


def partitioned(ring, _):
    send = ring.comm.Psend_init(ring.outgoing, 1, ring.right, TAG)
    receive = ring.comm.Precv_init(ring.incoming[:-2], 1, ring.left, TAG)
    receive.Start()
    send.Start()
    send.Pready(0)
    for request in (receive, send):
        request.Wait()
    for request in (receive, send):
        request.Free()
    return ring.incoming.tolist()


def exchange(ring, name):
    call = getattr(ring.comm, name)
    if name == "sendrecv":
        return call(ring.object, ring.right, TAG, source=ring.left, status=ring.status), ring.envelope()
    keywords = {"source": ring.left, "recvtag": TAG}
    if name.endswith("_replace"):
        ring.incoming = ring.outgoing
    else:
        keywords["recvbuf"] = ring.incoming
    if name.startswith("I"):  # not every MPI fills in its status
        call(ring.outgoing, ring.right, TAG, **keywords).Wait()
        return ring.incoming.tolist()
    call(ring.outgoing, ring.right, TAG, status=ring.status, **keywords)
    return ring.typed()


def probe(ring, name):
    with ring.sending(name):
        while not (message := getattr(ring.comm, name)(ring.left, status=ring.status)):
            pass
        envelope = ring.envelope()
        is_matched = name.lower().endswith("mprobe")
        if name.islower():
            return envelope, message.recv() if is_matched else ring.comm.recv(None, *envelope)
        if is_matched:
            message.Recv(ring.incoming)
        else:
            ring.comm.Recv(ring.incoming, *envelope)
    return ring.typed()


def completion(ring, name):
    """Complete both requests with the method `name` of `MPI.Request`."""
    comm = ring.comm
    if name.islower():
        room = 8 * ring.outgoing.size + 4096
        requests = [comm.irecv(room, ring.left, TAG), comm.isend(ring.object, ring.right, TAG)]
    else:
        requests = [comm.Irecv(ring.incoming, ring.left, TAG), comm.Isend(ring.outgoing, ring.right, TAG)]
    outcomes = []
    while any(requests):
        outcomes.append(getattr(ring.MPI.Request, name)(requests))
    return ring.incoming.tolist(), repr(outcomes).count(f"'rank': {ring.left},")


def program(body, name, comm, MPI, xp=np, count=COUNT):
    result = body(Ring(comm, MPI, xp, count), name)
    comm.Barrier()  # no wildcard takes the next program's message
    return result


def programs(*bodies):
    return {name: partial(program, body, name) for body, names in bodies for name in names.split()}


PROGRAMS = programs(
    (typed_send, "Send Bsend Ssend Rsend Isend Ibsend Issend Irsend Send_init Bsend_init Ssend_init Rsend_init"),
    (pickled_send, "send bsend ssend isend ibsend issend"),
    (typed_receive, "Recv Irecv Recv_init"),
    (pickled_receive, "recv irecv"),
    (partitioned, "Psend_init Precv_init"),
    (exchange, "Sendrecv sendrecv Isendrecv Sendrecv_replace Isendrecv_replace"),
    (probe, "Probe Iprobe Mprobe Improbe probe iprobe mprobe improbe"),
)
COMPLETIONS = programs(
    (completion, "Waitall Waitany Waitsome Testall Testany Testsome waitall waitany waitsome testall testany testsome")
)
