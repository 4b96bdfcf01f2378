"""Collectives on nodes of several GPUs: each peer gets its own path, and the bits do not depend on it."""

import cuda_emulation
import gpus
import numpy as np
import pytest
from gpus import cupy
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.run.gpu import plans as device_plans
from hpcdist.device.cuda import CudaAccelerator
from hpcdist.device.paths import AWARE, PEER, STAGED
from hpcdist.train.output import gpu_paths
from hpcdist.transport.mpi import transport_of
from hpcdist.util.host.placement import OVERRIDE

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(6, 7),
    pytest.mark.gpu_sample,
    pytest.mark.usefixtures("known_awareness"),
]

WORLD = MPI.COMM_WORLD
RANK, SIZE = WORLD.rank, WORLD.size
BETWEEN = AWARE if gpus.IS_AWARE else STAGED
THREE = ["ring", "halving_doubling", "binary_blocks"]
PHASES = ["reduce_scatter", "allgather"]


@pytest.fixture(scope="module")
def comm():
    """Yield a communicator whose nodes have 3 ranks. A seventh rank is alone on its node."""
    transport_of(WORLD)  # so that later tests find its real nodes
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv(OVERRIDE, "node=3")
        nodes = WORLD.Dup()
        hpcdist.barrier(nodes)
    yield nodes
    nodes.Free()


def numbers(count=SIZE * 150, dtype=np.float32):
    return np.random.default_rng(RANK).normal(size=count).astype(dtype)


def result_of(comm, array, collective, **options):
    """Run a plan once, and return it with the part of the result that is defined."""
    out = array.copy() if collective == "alltoall" else None
    with hpcdist.plan(comm, array, out, collective=collective, **options) as plan:
        plan()
    result = cupy.asnumpy(array if out is None else out)
    if collective == "reduce_scatter":
        return plan, result[array.size * RANK // SIZE : array.size * (RANK + 1) // SIZE]
    return plan, result[:0] if collective == "reduce" and RANK else result


@pytest.fixture
def sent(comm, monkeypatch):
    """Return a list that gets (whether the peer is on this node, whether from the host) for each data message."""
    monkeypatch.setenv("HPCDIST_GPU_EXECUTOR", "python")  # the C interpreter calls MPI itself
    transport = transport_of(comm)
    send, messages = transport.send, []

    def noted(memory, peer, tag):
        if memory.size:
            messages.append((peer // 3 == RANK // 3, isinstance(memory, np.ndarray)))
        return send(memory, peer, tag)

    monkeypatch.setattr(transport, "send", noted)
    return messages


@pytest.mark.parametrize(
    ("collective", "options"),
    [
        *((collective, {"algorithm": name}) for collective in ("allreduce", *PHASES) for name in THREE),
        *(("allreduce", {"algorithm": name}) for name in ("direct", "recursive_doubling", "reproducible")),
        ("allreduce", {"algorithm": "ring", "codec": "blockwise8"}),
        ("bcast", {"algorithm": "tree"}),
        ("reduce", {"algorithm": "tree"}),
        ("alltoall", {"algorithm": "pairwise"}),
    ],
    ids=str,
)
def test_only_messages_between_nodes_go_through_mpi_and_the_bits_are_the_hosts(comm, sent, collective, options):
    plan, found = result_of(comm, gpus.put(numbers()), collective, **options)
    kinds = set(sent)
    np.testing.assert_array_equal(found, result_of(comm, numbers(), collective, **options)[1])
    assert (plan.path, plan.node_path) == (BETWEEN, PEER)
    assert kinds <= {(False, BETWEEN == STAGED)}


@cuda_emulation.only
@pytest.mark.parametrize("algorithm", [*THREE, "shared:ring"])
@pytest.mark.parametrize("collective", ["allreduce", *PHASES])
def test_no_byte_between_the_gpus_of_a_node_crosses_host_memory(comm, collective, algorithm):
    array = gpus.put(numbers(504))  # divides evenly into the chunks of all these schedules
    with (
        hpcdist.plan(comm, array, collective=collective, algorithm=algorithm) as plan,
        cuda_emulation.counting() as counted,
    ):
        plan()
    rows = [row for _, rows in plan.schedule.rows_of(RANK) for row in rows]
    leaving = sum(row.count for row in rows if row.src == RANK and row.dst // 3 != RANK // 3)
    assert counted["bytes_to_host"] <= (0 if gpus.IS_AWARE else leaving * array.nbytes // plan.schedule.chunks)


def test_a_forced_path_holds_for_all_peers(comm, sent):
    plan, _ = result_of(comm, gpus.put(numbers()), "allreduce", algorithm="direct", path=BETWEEN)
    assert (plan.path, plan.node_path) == (BETWEEN, BETWEEN)
    assert [on_host for _, on_host in sent] == [BETWEEN == STAGED] * 2 * (SIZE - 1)


def test_failing_ipc_stages_only_within_nodes(comm, sent, monkeypatch):
    monkeypatch.setattr(CudaAccelerator, "opened", lambda *_: 1 / 0)
    plan, found = result_of(comm, gpus.put(numbers()), "allreduce", algorithm="direct")
    kinds = set(sent)
    np.testing.assert_array_equal(found, result_of(comm, numbers(), "allreduce", algorithm="direct")[1])
    assert (plan.path, plan.node_path) == (BETWEEN, STAGED)
    assert kinds <= {(True, True), (False, BETWEEN == STAGED)}


@pytest.mark.parametrize(("op", "dtype"), [("sum", "float32"), ("avg", "float32"), ("sum", "float16")])
@pytest.mark.parametrize("collective", ["allreduce", *PHASES])
def test_pieces_do_not_change_the_bits(comm, monkeypatch, collective, op, dtype):
    options = {"algorithm": "shared:ring", "op": "sum" if collective == "allgather" else op}
    values = numbers(1001, dtype)
    _, whole = result_of(comm, gpus.put(values), collective, **options)
    monkeypatch.setattr(device_plans, "SMALLEST_PIECE", 16)
    _, in_pieces = result_of(comm, gpus.put(values), collective, **options)
    _, on_host = result_of(comm, values, collective, **options)
    np.testing.assert_array_equal(in_pieces, whole)
    np.testing.assert_allclose(in_pieces, on_host, atol=20 * np.finfo(dtype).eps)


def test_blocking_phases_take_unequal_counts_on_rails(comm):
    counts = [(20_000, 0, 7)[rank % 3] for rank in range(SIZE)]
    values = np.arange(sum(counts), dtype=np.float32)
    part = hpcdist.reduce_scatter(comm, gpus.put(values), counts=counts)
    whole = hpcdist.allgather(comm, part, out=cupy.zeros(values.size, np.float32), counts=counts)
    np.testing.assert_array_equal(whole.get(), SIZE * values)


@pytest.mark.parametrize("algorithm", ["ring", "shared:ring", "auto"])
def test_the_trainers_notes_name_the_remedy_for_a_flat_ring(comm, algorithm):
    with hpcdist.plan(comm, gpus.put(numbers()), collective="reduce_scatter", algorithm=algorithm) as plan:
        notes = " ".join(gpu_paths.notes(plan))
    assert ("--algorithm shared:ring" in notes) == (algorithm == "ring")
