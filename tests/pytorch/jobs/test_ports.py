"""What a PyTorch job on one host opens, and who can use it."""

import pickle

import pytest
from support.virtual_hosts import Cluster, missing
from test_launching import mpirun, torchrun

pytest.importorskip("torch")

PRELUDE = """
import os, psutil, pytest, torch, torch.distributed as dist
os.environ.pop("HPCDIST_INTERFACE", None)
os.environ.pop("GLOO_SOCKET_IFNAME", None)

def ports():
    return {end.laddr for end in psutil.Process().net_connections("inet") if end.status in ("LISTEN", "NONE")}
"""

OVER_MPI = """
import socket
from datetime import timedelta
from mpi4py import MPI
from hpcdist.adapters.backend import rendezvous
from hpcdist.adapters.backend.store import PrivateStore
from hpcdist.faults import membership
from hpcdist.faults.quorum import Rules

of_mpi = ports()
members = membership.join(MPI.COMM_WORLD, Rules())
dist.init_process_group("hpcdist", init_method="mpi://")
rank, store = dist.get_rank(), dist.distributed_c10d._get_default_store()
assert [port.ip for port in ports() - of_mpi] == ["127.0.0.1"] * (3 if rank == 0 else 2)
members.close()

contact = rendezvous._job_store()._contact
with pytest.raises(dist.DistNetworkError, match="secret|reset|closed"):
    PrivateStore(contact, b"a wrong key").check([])
with socket.create_connection(("127.0.0.1", contact.port)) as plain:
    plain.sendall(bytes(64))
    assert len(plain.makefile("rb").read()) == 64  # the challenge and the response, and then the end

def use(store):
    store.set("a", bytes(range(256)) * 5000)
    store.multi_set(["b", "c"], ["1", ""])
    store.append("c", "x")
    store.wait(["a", "b"])
    with pytest.raises(dist.DistStoreError):
        store.wait(["a", "absent"], timedelta(milliseconds=10))
    swaps = [store.compare_set(*each) for each in ("cyz", "cxz", "dxz", ("e", "", "new"))]
    counts = store.add("b", 2), store.add("f", -1), store.delete_key("e"), store.delete_key("e")
    return swaps, counts, store.get("a"), store.multi_get(["b", "c"]), store.check(["a", "d"]), store.num_keys() > 0

assert use(dist.PrefixStore(str(rank), store)) == use(dist.HashStore())
for backend in ("hpcdist", "gloo"):
    dist.all_reduce(total := torch.ones(1), group=dist.new_group(backend=backend))
    assert total == 2
store.set("old", "")
dist.destroy_process_group()
dist.init_process_group("gloo", init_method="mpi://")
assert not dist.distributed_c10d._get_default_store().check(["old"])
dist.barrier()
if rank:
    with pytest.raises(dist.DistNetworkError):  # rank 0 exits
        store.get("never set")
"""

OVER_GLOO = """
dist.init_process_group("hpcdist")
dist.all_reduce(torch.ones(1), group=dist.new_group())
assert [port.ip for port in ports()] == ["127.0.0.1"] * 3, ports()  # the watchdog's, and one of Gloo for each group
with pytest.raises(Exception, match="count"):  # the ranks then exchange their signatures
    dist.all_reduce(torch.ones(1 + dist.get_rank()))
dist.destroy_process_group()
"""


def test_under_mpi_all_ports_are_on_loopback_and_only_the_job_can_use_the_store():
    mpirun(2, "-c", PRELUDE + OVER_MPI)


def test_under_torchrun_all_ports_of_the_ranks_are_on_loopback(tmp_path):
    (tmp_path / "job.py").write_text(PRELUDE + OVER_GLOO)
    torchrun(2, tmp_path / "job.py")


def test_what_ranks_exchange_over_gloo_arrives_with_its_types():
    from hpcdist.adapters import tagged_json
    from hpcdist.collectives.agree.signature import Signature
    from hpcdist.mpi.collective_errors import Failure
    from hpcdist.util.listener import Contact

    values = [None, True, 1 << 70, 0.5, "\udcff", b"\0\xff", {1, 2}, frozenset(), {(1, 2): ["list"]}]
    values += [Contact("host", ("::1",), 1), Signature("allreduce", 3, "int8", "sum", "ring", counts=(1, 2))]
    assert repr(tagged_json.loads(tagged_json.dumps(values))) == repr(values)
    failure = Failure.of(OSError(28, "full"))
    arrived = tagged_json.loads(tagged_json.dumps(failure))
    assert (type(arrived), arrived, vars(arrived)) == (Failure, failure, vars(failure))


@pytest.mark.parametrize(
    "content",
    [pickle.dumps(1), b'["class", "builtins", "print"]', b'["class", "hpcdist.errors", "Path"]', b'["range", 3]'],
)
def test_anything_else_from_gloo_is_refused(content):
    from hpcdist.adapters import tagged_json

    with pytest.raises(ValueError, match=r"can't decode|not one of hpcdist's records|unknown kind"):
        tagged_json.loads(content)


BETWEEN_HOSTS = """
import torch, torch.distributed as dist
from mpi4py import MPI
from hpcdist.faults import membership
from hpcdist.faults.quorum import Rules

members = membership.join(MPI.COMM_WORLD, Rules(least=2))
assert members.next(60).ranks == (0, 1)
dist.init_process_group("hpcdist", init_method="mpi://")
dist.all_reduce(total := torch.ones(1), group=dist.new_group(backend="gloo"))
assert total == 2
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.skipif(missing("--net") is not None, reason="needs virtual hosts")
def test_the_store_and_the_quorum_servers_are_reached_from_another_host():
    cluster = Cluster("ports")
    cluster("up", "--hosts", 2, "--rate", "1gbit")
    try:
        cluster("run", "-n", 2, "--", "env", "GLOO_SOCKET_IFNAME=eth0", "python", "-c", BETWEEN_HOSTS)
    finally:
        cluster("down")
