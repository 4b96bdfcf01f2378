"""All-reduce functions that keep something between their calls."""

import numpy as np
from mpi4py import MPI

from hpcdist.algorithms import supports

STATEFUL = f"explicit:{__file__}:"
KEPT = {}


def _kept(key, comm, value):
    """Return what has been kept under `key` for this communicator, or else keep `value`."""
    if "keyval" not in KEPT:
        KEPT["keyval"] = MPI.Comm.Create_keyval()
    if comm.Get_attr(KEPT["keyval"]) is None:
        comm.Set_attr(KEPT["keyval"], {})
    return comm.Get_attr(KEPT["keyval"]).setdefault(key, value)


def never_clears(comm, buffer):
    total = _kept(buffer.size, comm, np.zeros_like(buffer))
    total += buffer
    comm.Allreduce(total, buffer)


def keeps_the_first_array(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, _kept(buffer.size, comm, buffer))


def keeps_each_array(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, _kept((buffer.ctypes.data, buffer.size), comm, buffer))


def keeps_the_shortest_length(comm, buffer):
    lengths = _kept("lengths", comm, set())
    lengths.add(buffer.size)
    comm.Allreduce(MPI.IN_PLACE, buffer[: min(lengths)])


def tires_after_three_calls(comm, buffer):
    calls = _kept(buffer.size, comm, [])
    calls.append(None)
    if len(calls) <= 3:
        comm.Allreduce(MPI.IN_PLACE, buffer)


def is_wrong_on_three_ranks(comm, buffer):
    if comm.size != 3:
        comm.Allreduce(MPI.IN_PLACE, buffer)


def is_wrong_on_two_ranks(comm, buffer):
    assert comm.size != 2
    comm.Allreduce(MPI.IN_PLACE, buffer)


@supports([2])
def only_on_two_ranks(comm, buffer):
    buffer += comm.sendrecv(buffer, 1 - comm.rank)
