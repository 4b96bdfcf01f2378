"""The simulated communicators, topologies, groups, operators and stubs of `hpcdist verify`.

One child process runs all snippets, each on four fresh ranks. It is this file, as a script.
"""

import json
import subprocess
import sys
from functools import partial

import pytest

HEAD = "import copy, typing, numpy as np\nfrom mpi4py import MPI\nrank = comm.rank\nx = np.ones(4, 'f')\n"

# Each of these also runs without an error under the real mpi4py.
ACCEPTED = {
    "dims": """
assert MPI.Compute_dims(12, 2) == [4, 3] and MPI.Compute_dims(16, 3) == [4, 2, 2]
assert MPI.Compute_dims(12, [0, 2, 0]) == [3, 2, 2] and MPI.Compute_dims(7, 2) == [7, 1]""",
    "grid": """
grid = comm.Create_cart([2, 2], [True, False])
row, column = divmod(rank, 2)
assert grid.topo == ([2, 2], [1, 0], [row, column]) and grid.Get_cart_rank([-1, 1]) == 3
assert grid.Shift(0, 1) == (rank ^ 2, rank ^ 2)
assert grid.Shift(1, 1) == [(MPI.PROC_NULL, rank + 1), (rank - 1, MPI.PROC_NULL)][column]
line = grid.Sub([True, False])
assert line.allgather(rank) == [column, column + 2] and line.topo == ([2], [1], [row])
assert grid.Dup().dims == [2, 2] and not grid.Split().is_topo
assert bool(comm.Create_cart([3])) == (rank < 3)""",
    "neighbors": """
line = comm.Create_cart([4])
got = np.full(2, -1)
line.Neighbor_alltoall(np.array([rank, 10 + rank]), got)
assert got.tolist() == [[-1, 1], [10, 2], [11, 3], [12, -1]][rank]
assert line.neighbor_allgather(rank) == [[None, 1], [0, 2], [1, 3], [2, None]][rank]
ring = comm.Create_dist_graph_adjacent([(rank - 1) % 4], [(rank + 1) % 4])
assert ring.neighbor_alltoall([rank]) == [(rank - 1) % 4]""",
    "attributes": """
deleted = []
key = MPI.Comm.Create_keyval(lambda comm, key, value: value + 1, lambda comm, key, value: deleted.append(value))
plain = MPI.Comm.Create_keyval()
comm.Set_attr(key, rank)
comm.Set_attr(plain, 'kept')
own = comm.Dup()
assert own.Get_attr(key) == rank + 1 and own.Get_attr(plain) is None
own.Set_attr(key, 9)
own.Free()
comm.Delete_attr(key)
assert deleted == [rank + 1, 9, rank] and MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) >= 32767""",
    "handles": """
grid = comm.Create_cart([4])
handle = grid.py2f()
assert MPI.Comm.f2py(handle) == grid != comm and MPI.Comm.fromhandle(grid.handle).dims == [4]
grid.Free()
assert comm.Dup().py2f() == handle""",
    "groups": """
group = comm.group.Incl([3, 1])
assert group.Translate_ranks([0, 1], comm.group) == [3, 1] and comm.group.Excl([0, 2]).Compare(group) == MPI.SIMILAR
pair = comm.Create(group)
if rank % 2:
    assert pair.allgather(rank) == [3, 1] and comm.Create_group(group).Compare(pair) == MPI.CONGRUENT
else:
    assert pair == MPI.COMM_NULL
own, request = comm.Idup()
request.Wait()
own.name = 'own'
assert own.Get_name() == 'own' and not own.Is_inter() and not isinstance(own, MPI.Intercomm)""",
    "scans": """
comm.Scan(None, x)
comm.Exscan(MPI.IN_PLACE, x, MPI.PROD)
assert rank == 0 or x[0] == [1, 2, 6][rank - 1]
assert comm.scan([rank]) == [*range(rank + 1)] and comm.exscan(1) == (rank or None)""",
    "operators": """
def append_digit(left, right, datatype):
    digits = np.frombuffer(right, 'f')
    digits[:] = np.frombuffer(left, 'f') * 10 ** np.ceil(np.log10(digits + 1)).round() + digits
total = np.zeros(4, 'f')
comm.Reduce(x + rank, total, MPI.Op.Create(append_digit), root=2)
assert total[0] == (1234 if rank == 2 else 0)
bits = np.array([1 << rank])
comm.Allreduce(None, bits, MPI.BOR)
assert bits[0] == 15 and comm.allreduce((rank % 2, rank), MPI.MAXLOC) == (1, 1)
assert comm.reduce([rank], root=2) == ([0, 1, 2, 3] if rank == 2 else None)""",
    "subclass": """
class Counting(MPI.Intracomm):
    def __new__(cls, comm=None, calls=0):
        return super().__new__(cls, comm)
    def __init__(self, comm=None, calls=0):
        self._calls = calls
    def Allreduce(self, *arguments):
        self._calls += 1
        super().Allreduce(*arguments)
own = Counting(comm, 5)
own.Allreduce(None, x)
assert (own._calls, x[0]) == (6, 4) and own == comm and type(own.Dup()) is Counting""",
    "dtlib": "from mpi4py.util import dtlib; assert dtlib.from_numpy_dtype(x.dtype).size == 4",
    "datatype with gaps": """
x *= rank
comm.Bcast([x, 1, MPI.FLOAT.Create_vector(2, 1, 2).Commit()], root=3)
assert x.tolist() == [3, rank, 3, rank]""",
    "float as a color": "assert comm.Split(rank / 2).size == 2",
    "no counts": "part = np.zeros(1, 'f'); comm.Reduce_scatter(x, part); assert part[0] == 4",
    "names of stubs": """
from mpi4py.MPI import *
def unused(window: typing.Optional[Win], file: MPI.File | None, info=INFO_NULL): ...
assert MPI.Win is Win and VERSION >= 3 and THREAD_SINGLE < THREAD_MULTIPLE""",
}
SIMULATED_ONLY = {
    "balanced dims": "assert MPI.Compute_dims(72, 2) == [9, 8]",
    "persistent collectives in any order": """
y = 2 * x
requests = [comm.Allreduce_init(None, x), comm.Allreduce_init(None, y)]
for _ in range(2):
    MPI.Prequest.Startall(requests[:: 1 if rank else -1])
    MPI.Request.Waitall(requests)
assert (x[0], y[0]) == (16, 32)""",
    "sums start at the root": """
x[:] = [1e8, 1, -1e8, 1][rank]
total, part = np.zeros(4, 'f'), np.zeros(1, 'f')
for root in range(4):
    comm.Reduce(x, total, root=root)
comm.Reduce_scatter_block(x, part)
assert total[0] == part[0] == [1, 0, 1, 0][rank]""",
    "exception of a stub": """
import cupy
try: raise KeyError
except cupy.cuda.memory.OutOfMemoryError: assert False
except KeyError: pass""",
}
REFUSED = {
    "hash(comm)": "unhashable",
    "hash(MPI.SUM)": "unhashable",
    "comm.cache = {}": "no attribute 'cache'",
    "comm.Allreduc": "no attribute 'Allreduc'",
    "comm.Split(-1)": "MPI_ERR_ARG",
    "comm.Split(1 << 40)": "OverflowError",
    "comm.Allreduce(None, x, np.add)": "incorrect type",
    "comm.Allreduce(None, x, MPI.LAND)": "MPI_ERR_OP",
    "comm.Create_cart([5])": "MPI_ERR_ARG",
    "comm.Create_cart([4 - rank])": "but rank 0 calls Create_cart of [4]",
    "comm.Create_cart([4]).Get_cart_rank([4])": "MPI_ERR_ARG",
    "MPI.Compute_dims(6, [4, 0])": "MPI_ERR_DIMS",
    "MPI.Cartcomm(comm)": "TypeError",
    "comm.Create(comm.group.Incl([0, rank or 1]))": "MPI_ERR_GROUP",
    "own = comm.Dup(); MPI.Intracomm(own).Free(); own.Barrier()": "MPI_ERR_COMM",
    "comm.Idup()[0].Barrier()": "MPI_ERR_COMM",
}
WITHOUT_VERDICT = [
    "isinstance(comm, MPI.Win)",
    "isinstance(MPI.MODE_RDONLY, int)",
    "issubclass(int, MPI.Win)",
    "assert MPI.MODE_RDONLY == 2",
    "assert MPI.MODE_RDONLY in (1, 2)",
    "assert comm != MPI.WIN_NULL",
    "1 in MPI.INFO_ENV",
    "{2: 0}[MPI.MODE_RDONLY]",
    "f'{MPI.MODE_RDONLY:d}'",
    "8 // MPI.MAX_OBJECT_NAME",
    "-MPI.MAX_OBJECT_NAME",
    "float(MPI.MAX_OBJECT_NAME)",
    "np.zeros(MPI.MAX_OBJECT_NAME)",
    "x + MPI.MAX_OBJECT_NAME",
    "with MPI.INFO_ENV: pass",
    "class Own(MPI.Win): pass",
    "MPI.pickle.__init__(repr, eval)",
    "copy.copy(comm)",
    "comm.info = MPI.INFO_NULL",
    "class Own(MPI.Intracomm):\n    def _sum(self): ...",
    "class Own(MPI.Intracomm): pass\nOwn(comm)._context = 1",
    "class Own(MPI.Intracomm): pass\nsuper(Own, Own(comm)).Get_info()",
]
# These run once as usual, and then in random orders.
EARLY = "if rank == 0: {0}; comm.send(0, 3)\nelif rank == 3: comm.recv(source=0); {0}\nelse: {0}"
LEAVES_EARLY = [EARLY.format(call) for call in ("comm.bcast(0)", "comm.Reduce(x, x.copy(), root=1)", "comm.scan(1)")]
STAYS = [EARLY.format(call) for call in ("comm.Barrier()", "comm.Allreduce(None, x)", "comm.gather(0)")]
REORDERED = "assert comm.Create_cart([4], reorder=True).rank == rank"
LEAKING = "comm.Dup().Free()\ncomm.Split(0 if rank else MPI.UNDEFINED)"


def simulate(snippet, seed=None):
    from hpcdist.functions.simulated.collectives import Intracomm
    from hpcdist.functions.simulated.communicators import GIVEN
    from hpcdist.functions.simulated.world import Limits, NoVerdictError, World

    world = World([0] * 4, Limits(1000))
    if seed is not None:
        world.randomize(seed)
    code = compile(HEAD + snippet, "/mine.py", "exec")
    try:
        fault = world.call(lambda rank: exec(code, {"comm": Intracomm(GIVEN), "__name__": "mine"}))
        verdict = " ".join(fault.lines) if fault else "right"
    except NoVerdictError:
        verdict = "none"
    return {"verdict": verdict, "race": world.race, "unfreed": [*world.unfreed.values()]}


def simulate_all():
    from hpcdist.functions.simulated import modules

    modules.install()
    correct = [*ACCEPTED.values(), *SIMULATED_ONLY.values()]
    runs = {snippet: [simulate(snippet)] for snippet in (*REFUSED, *WITHOUT_VERDICT, LEAKING)}
    for snippet in (*correct, *LEAVES_EARLY, *STAYS, REORDERED):
        runs[snippet] = [*map(partial(simulate, snippet), (None, *range(8)))]
    return runs


@pytest.fixture(scope="module")
def runs():
    return json.loads(subprocess.run([sys.executable, "-P", __file__], stdout=subprocess.PIPE, check=True).stdout)


def verdicts(runs):
    return [run["verdict"] for run in runs]


@pytest.mark.parametrize("name", ACCEPTED | SIMULATED_ONLY)
def test_a_call_gives_the_values_of_mpi_in_any_order_of_the_ranks(runs, name):
    assert {*verdicts(runs[(ACCEPTED | SIMULATED_ONLY)[name]])} == {"right"}


@pytest.mark.parametrize("snippet", REFUSED)
def test_an_invalid_call_is_a_fault(runs, snippet):
    assert REFUSED[snippet] in runs[snippet][0]["verdict"]


@pytest.mark.parametrize("snippet", WITHOUT_VERDICT)
def test_a_limit_of_the_simulation_gives_no_verdict(runs, snippet):
    assert verdicts(runs[snippet]) == ["none"]


@pytest.mark.parametrize("snippet", LEAVES_EARLY)
def test_only_a_random_run_lets_a_rank_leave_a_collective_early(runs, snippet):
    usual, *random = verdicts(runs[snippet])
    assert usual.startswith("deadlock")
    assert "right" in random


@pytest.mark.parametrize("snippet", STAYS)
def test_no_rank_leaves_before_the_ranks_that_it_needs_have_arrived(runs, snippet):
    assert all(verdict.startswith("deadlock") for verdict in verdicts(runs[snippet]))


def test_reorder_is_a_race_that_random_runs_decide(runs):
    usual, *random = runs[REORDERED]
    assert usual["verdict"] == "right"
    assert "reorder=True" in usual["race"]
    assert any("AssertionError" in verdict for verdict in verdicts(random))


def test_each_communicator_that_is_not_freed_is_noted_with_its_place(runs):
    assert [place.rpartition("/")[2] for place in runs[LEAKING][0]["unfreed"]] == ["mine.py:6"] * 3


if __name__ == "__main__":
    print(json.dumps(simulate_all()))
