"""Lines of mpi4py for one rank, which must have the same outcome on a simulated rank as under MPI.

A snippet's outcome is the value of its last expression, or "refused" if it raises an exception. `move` sends a message
to the rank itself, and returns the contents of `b`.
"""

import pickle
import warnings

import numpy as np

REFUSED = """
move(None, None)
move(a, None)
move(a.tolist(), b)
move(3, b)
move([a, a.dtype], b)
move([a, 4, a.dtype], b)
move([a, 4, np.float32], b)
move([a, "float32"], b)
move([a], b)
move([a, 1, 0, MPI.FLOAT, 0], b)
move([a, 2.0, MPI.FLOAT], b)
move([a, -1, MPI.FLOAT], b)
move([a, (1,), MPI.FLOAT], b)
move([a, (0, 13), MPI.FLOAT], b)
move([a[:3], MPI.DOUBLE], b)
move([None, 0], b)
move(a[::2], b)
move(a.astype(">f4"), b.astype(">f4"))
move(a.astype(object), b.astype(object))
move(np.zeros(2, "f4,i4"), np.zeros(2, "f4,i4"))
move(a, bytes(48))
move([a, MPI.DATATYPE_NULL], b)
move([a, 1, MPI.FLOAT.Create_contiguous(2)], b)
move([a, MPI.FLOAT.Create_vector(3, 1, 2).Commit()], b)
t = MPI.FLOAT.Dup(); t.Free(); move([a, t], b)
comm.Isend(a, None)
comm.Isend(a, 1)
comm.Isend(a, MPI.ANY_SOURCE)
comm.Isend(a, 0, MPI.ANY_TAG)
comm.Isend(a, 0, 1 << 31)
comm.Isend(a, 0, "tag")
comm.Isend(a, source=0)
comm.Isend(a)
comm.Irecv(b, 0, 0, MPI.Status())
comm.Recv(b, MPI.PROC_NULL, 0, 5)
comm.Iprobe(0, 0, [])
comm.Send_init(None, 0)
comm.isend(lambda: 0, 0)
comm.irecv("text", 0)
hash(MPI.FLOAT)
hash(MPI.Status())
hash(MPI.Request())
MPI.Request().array = a
MPI.Status().peer = 0
MPI.FLOAT.Dup().note = 0
MPI.Request(1)
MPI.Request(MPI.FLOAT)
MPI.Status(1)
MPI.Request().Free()
MPI.Request().Cancel()
MPI.Request().Wait([])
MPI.Request().Start()
MPI.Request.Waitall([None])
MPI.Request.Waitall(MPI.Request())
MPI.Request.Waitall(iter([]))
MPI.Request.Waitall({0: MPI.Request()}.values())
MPI.Request.Waitall([MPI.Request()], MPI.Status())
MPI.Request.Waitany([MPI.Request()], [])
r = comm.Send_init(a, MPI.PROC_NULL); r.Free(); r.Start()
MPI.Status().Get_count(np.float32)
MPI.Status().Get_count(None)
MPI.Status().Get_elements()
MPI.FLOAT.Free()
MPI.FLOAT.Create_contiguous(-1)
MPI.FLOAT.Create_indexed(2, [6, 2])
MPI.FLOAT.Create_vector(2, -1, 2)
MPI.FLOAT.Create_indexed([1], [0, 2])
MPI.FLOAT.Create_indexed([1, 1], [0.0, 2.0])
MPI.FLOAT.Create_indexed_block([1, 1], [0, 2])
MPI.FLOAT.Create_subarray([4], [3], [2])
MPI.Datatype.Create_struct([1], [0], [np.float32])
"""
ACCEPTED = """
move([None, 0, MPI.BYTE], [None, MPI.BYTE])
move([a, "f"], (b, "f4"))
move([a, 3], [b, None])
move([a, (3, 2), MPI.FLOAT], [b, 5, 1, None])
move([a, (None, 9)], b)
move(a.reshape(3, 4).T, memoryview(b))
move([a, MPI.BYTE], [b, MPI.BYTE])
move(a[5], b)
move([a, MPI._typedict[a.dtype.char]], b)
move([a, dtlib.from_numpy_dtype(a.dtype)], b)
move([a, 2, MPI.FLOAT.Create_contiguous(3).Commit()], b)
move([a, 2, MPI.FLOAT.Create_vector(2, 2, 3).Commit()], b)
move([a[8:], 1, MPI.FLOAT.Create_vector(3, 1, -4).Commit()], b)
move([a[1:2], 1, MPI.FLOAT.Create_hvector(3, 1, 16).Commit()], b)
move(a[:3], [b, 1, MPI.FLOAT.Create_indexed([2, 0, 3], [8, 0, 1]).Commit()])
move([a, 1, MPI.FLOAT.Create_indexed(np.array([2, 2]), np.array([1, 2])).Commit()], b)
comm.Sendrecv(a, 0.5, 2.0, b, status=s), s.tag, MPI.FLOAT.Create_contiguous(2.0).size
move([a, 1, MPI.FLOAT.Create_indexed([], []).Commit()], b)
move([a, 1, MPI.FLOAT.Create_hindexed([1, 2], [20, 4]).Commit()], b)
move([a, (1, 1), MPI.FLOAT.Create_indexed_block(2, range(1, 5, 3)).Commit()], b)
move([a, 1, MPI.FLOAT.Create_hindexed_block(2, [32, 0]).Commit().Dup()], b)
move([a, MPI.FLOAT.Create_subarray([3, 4], [2, 2], [1, 1]).Commit()], b)
move([a, MPI.FLOAT.Create_subarray([3, 4], [2, 2], [1, 0], MPI.ORDER_F).Commit()], b)
move([a, 4, MPI.FLOAT.Create_vector(3, 1, 4).Create_resized(0, 4).Commit()], b)
t = MPI.Datatype.Create_struct([1, 2], [0, 12], [MPI.INT, MPI.FLOAT]).Commit(); move([a, 2, t], [b, 2, t])
t = MPI.Datatype.Create_struct([1, 1], [0, 8], [MPI.DOUBLE, MPI.CHAR]); t.size, t.Get_extent(), t.Get_true_extent()
t = MPI.FLOAT.Create_resized(-4, 12).Create_indexed([2, 1], [1, 5]); t.size, t.lb, t.ub, t.true_lb, t.true_ub
t = MPI.FLOAT.Create_hindexed([1, 2], [20, 4]); t.Get_contents()[:2], t.Get_envelope()[:4], t.decode()[1:]
t = MPI.FLOAT.Create_vector(2, 2, 3).Commit(); move(a[:6], [b, 2, t]), s.Get_count(t) < 0, s.Get_elements(t)
t = MPI.FLOAT.Create_vector(2, 1, 3).Commit(); move([a, 1, pickle.loads(pickle.dumps(t))], b)
t = MPI.FLOAT.Dup(); r = comm.Send_init([a, t], 0); t.Free(); r.Start(); comm.Recv(b); r.Wait(), b.tolist(), bool(r)
t = np.dtype("i1,f8", align=True); dtlib.to_numpy_dtype(dtlib.from_numpy_dtype(t)) == t
MPI.FLOAT == MPI.REAL, MPI.FLOAT == MPI.Datatype(MPI.FLOAT), MPI.FLOAT == MPI.FLOAT.Dup(), MPI.FLOAT.name
comm.Sendrecv(None, MPI.PROC_NULL, 0, "anything", MPI.PROC_NULL, status=s), s.source == MPI.PROC_NULL, s.count
comm.Probe(MPI.PROC_NULL, 0, s), s.source == MPI.PROC_NULL
r = MPI.Request(comm.Irecv(b)); comm.Send(a, np.int64(0), True); r.Wait(s), s.tag, bool(r), b.tolist()
type("Mine", (MPI.Request,), {})(comm.irecv(source=MPI.PROC_NULL)).wait()
r = type("Mine", (MPI.Request,), {})(); r.array = 1; r.array, r == MPI.REQUEST_NULL
r = comm.Irecv(b, 0, 9); r.Cancel(); r.Wait(s), s.Is_cancelled(), b.tolist()
r = comm.isend("text", 0); comm.recv(100, 0), r.wait()
r = comm.Isend(a, 0, 3); m = comm.Mprobe(status=s); comm.Iprobe(), m.Recv(b), bool(m), s.count, r.Wait()
r = comm.Irecv(b); comm.Send(a, 0); any(r.Get_status(s) for _ in range(999)), b.tolist(), bool(r), r.Wait(s), s.count
MPI.Request.Waitall((MPI.Request(),), ()), MPI.Request.Waitsome([]), MPI.Request.testsome([MPI.Request()])
MPI.Request.Testany([MPI.Request()]) == (MPI.UNDEFINED, True), MPI.Request.waitall({0: MPI.Request()})
"""
SNIPPETS = dict.fromkeys(REFUSED.strip().split("\n"), True) | dict.fromkeys(ACCEPTED.strip().split("\n"), False)


def outcome(snippet, MPI):
    from mpi4py.util import dtlib

    comm = MPI.COMM_SELF
    names = {
        "__name__": "snippet",
        "MPI": MPI,
        "np": np,
        "pickle": pickle,
        "dtlib": dtlib,
        "comm": comm,
        "s": MPI.Status(),
    }
    names |= {"a": np.arange(1, 13, dtype=np.float32), "b": np.zeros(12, np.float32)}

    def move(outgoing, incoming):
        comm.Sendrecv(outgoing, 0, 0, incoming, 0, status=names["s"])
        return names["b"].tolist()

    names["move"] = move
    *statements, last = snippet.split("; ")
    try:
        with warnings.catch_warnings(action="ignore"):
            exec("; ".join([*statements, last if SNIPPETS[snippet] else f"result = {last}"]), names)
    except Exception:
        return "refused"
    return names.get("result")
