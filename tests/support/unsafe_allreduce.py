"""Rings as users write them. All sum correctly in a sweep of small arrays on the host, and only some do so always."""

import sys

import numpy as np
from mpi4py import MPI

from hpcdist.device import accelerator_of

RINGS = f"explicit:{__file__}:"


def ring_with(exchange, waits=True):
    def allreduce(comm, buffer):
        rank, size = comm.rank, comm.size
        chunks = np.array_split(buffer, size)
        for step in range(2 * (size - 1)):
            outgoing, target = chunks[(rank - step) % size], chunks[(rank - step - 1) % size]
            incoming = np.empty_like(target) if step < size - 1 else target
            if waits and (device := accelerator_of(buffer)):
                device.current().record().wait()
            exchange(comm, outgoing, (rank + 1) % size, incoming, (rank - 1) % size)
            if step < size - 1:
                target += incoming

    return allreduce


@ring_with
def sends_first(comm, outgoing, right, incoming, left):
    comm.Send(outgoing, right)
    comm.Recv(incoming, left)


@ring_with
def waits_for_all_first(comm, outgoing, right, incoming, left):
    MPI.Request.Waitall([comm.Isend(outgoing, right)])
    comm.Recv(incoming, left)


@ring_with
def never_waits(comm, outgoing, right, incoming, left):
    comm.Isend(outgoing.copy(), right)
    comm.Recv(incoming, left)


@ring_with
def waits_for_all(comm, outgoing, right, incoming, left):
    MPI.Request.Waitall([comm.Isend(outgoing, right), comm.Irecv(incoming, left)])


@ring_with
def takes_turns(comm, outgoing, right, incoming, left):
    if comm.rank == 0:
        comm.send(outgoing, right)
    incoming[:] = comm.recv(source=left)
    if comm.rank != 0:
        comm.send(outgoing, right)


@ring_with
def on_the_world(comm, outgoing, right, incoming, left):
    sendrecv(MPI.COMM_WORLD, outgoing, right, incoming, left)


def sendrecv(comm, outgoing, right, incoming, left):
    comm.Sendrecv(outgoing, right, recvbuf=incoming, source=left)


waits_for_the_stream = ring_with(sendrecv)
ignores_the_stream = ring_with(sendrecv, waits=False)


def waits_for_the_default_stream(comm, buffer):
    def exchange(comm, outgoing, right, incoming, left):
        sys.modules["cupy"].cuda.Stream.null.synchronize()
        comm.Sendrecv(outgoing, right, recvbuf=incoming, source=left)

    ring_with(exchange, waits=False)(comm, buffer)
