"""Tests of `hpcdist cluster` on virtual hosts. Requires iproute2, and root or user namespaces."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support.virtual_hosts import lives, members, missing
from support.waiting import eventually

from hpcdist.data import teacher
from hpcdist.tools.cluster import namespaces, shared_folder, state

HPCDIST = [str(Path(sys.executable).with_name("hpcdist"))]
NAME = f"test-{os.getpid()}"  # the cluster that most tests share; the PID avoids clashes with other clusters
OWN = f"{NAME}-own"


MISSING = missing("--net")
pytestmark = [
    pytest.mark.skipif(MISSING is not None, reason=str(MISSING)),
    pytest.mark.limit(300),
]


def hpcdist(*arguments, name=NAME, check=True, timeout=60):
    """Run `hpcdist cluster ...` on the test cluster."""
    verb, *rest = arguments
    done = subprocess.run(
        [*HPCDIST, "cluster", verb, "--name", name, *rest], capture_output=True, text=True, timeout=timeout, check=False
    )
    assert not check or done.returncode == 0, done.stdout + done.stderr
    return done


def python(ranks, program, *options):
    """Run a Python program on `ranks` ranks and return its sorted output lines."""
    return sorted(hpcdist("run", "-n", str(ranks), *options, "--", "python", "-c", program).stdout.splitlines())


def states(name=NAME):
    """Return each host's state, as `status` prints it."""
    lines = hpcdist("status", name=name).stdout.splitlines()[2:]
    return {line.split()[0]: line.split()[4] for line in lines}


def processes():
    """Return each host's process count, as `status` prints it."""
    return {line.split()[0]: int(line.split()[5]) for line in hpcdist("status").stdout.splitlines()[2:]}


@pytest.fixture
def own():
    """Yield a name for a cluster that the test creates, and remove that cluster afterwards."""
    yield OWN
    hpcdist("down", name=OWN, check=False)
    assert not members(OWN)


@pytest.fixture(scope="module")
def four():
    """Start four hosts with 20 Mbit/s links (n2: 5 Mbit/s) in two racks with 10 Mbit/s between them."""
    racks = ["--racks", "2", "--rack-rate", "10mbit"]
    hpcdist("up", "--hosts", "4", "--rate", "20mbit", "--slow", "n2=5mbit", *racks)
    yield
    hpcdist("down")
    assert not members(NAME)


def test_a_single_rank_on_the_head_node_finds_its_interface(four):
    done = hpcdist("exec", "--", "python", "-c", "from mpi4py import MPI; print(MPI.COMM_WORLD.size)")
    assert done.stdout == "1\n"
    assert "btl" not in done.stderr


WHERE = """
import socket
from mpi4py import MPI
from hpcdist.mpi.world import topology_of
print(MPI.COMM_WORLD.rank, socket.gethostname(), *topology_of(MPI.COMM_WORLD))
"""


def test_each_rank_runs_on_its_own_host(four):
    assert python(4, WHERE) == [f"{rank} n{rank + 1} 0 1 2 3" for rank in range(4)]


def test_order_file_sets_the_rank_placement(four, tmp_path):
    program = "from mpi4py import MPI; import socket; print(MPI.COMM_WORLD.rank, socket.gethostname())"
    (tmp_path / "hosts").write_text("n3\nn1\nn3\n")
    assert python(3, program, "--order", str(tmp_path / "hosts")) == ["0 n3", "1 n1", "2 n3"]
    few = hpcdist("run", "-n", "4", "--order", str(tmp_path / "hosts"), "--", "true", check=False)
    assert "lists 3 hosts for 4 ranks" in few.stderr


def test_ranks_share_memory_only_within_a_host(four):
    assert python(5, WHERE, "--ppn", "2") == [f"{rank} n{rank // 2 + 1} 0 0 1 1 2" for rank in range(5)]


CHANNELS = """
import numpy as np, hpcdist
from mpi4py import MPI
comm = MPI.COMM_WORLD
for name in ("multi_ring", "multi_ring:3", "multi_tree:2+3", "pipelined:3"):
    for count in (5, 10007):
        x = np.arange(count) * (comm.rank + 1)
        hpcdist.allreduce(comm, x, algorithm=name)
        assert np.array_equal(x, np.arange(count) * 15), (name, count)
print(comm.rank)
"""


def test_multi_channel_algorithms_run_on_hosts_of_different_sizes(four):
    assert python(5, CHANNELS, "--ppn", "2") == [*"01234"]


SENT = """
from mpi4py import MPI
import numpy as np
def sent():
    line = next(line for line in open("/proc/net/dev") if line.strip().startswith("eth0:"))
    return int(line.split(":")[1].split()[8])
world, before = MPI.COMM_WORLD, sent()
world.Sendrecv(np.zeros(10**6, np.uint8), 1 - world.rank, recvbuf=np.empty(10**6, np.uint8))
world.Barrier()  # until the other has received all, some may wait in this host
print(world.rank, sent() - before >= 10**6)
"""


def test_traffic_between_hosts_crosses_their_links(four):
    assert python(2, SENT) == ["0 True", "1 True"]


# Raw TCP from rank 0 to the last rank, timed by the receiver from before the first byte is sent.
RAW = """
import socket, time
from mpi4py import MPI
world, nbytes = MPI.COMM_WORLD, {nbytes}
last = world.size - 1
if world.rank == last:
    server = socket.create_server((socket.gethostbyname(socket.gethostname()), 0))
    world.send(server.getsockname(), 0)
    start, left = time.monotonic(), nbytes
    connection = server.accept()[0]
    while left:
        left -= len(connection.recv(1 << 20))
    print(time.monotonic() - start)
if world.rank == 0:
    socket.create_connection(world.recv(source=last)).sendall(bytes(nbytes))
world.Barrier()
"""


def seconds(ranks, nbytes, name=NAME):
    options = ["-n", str(ranks), "--", "python", "-c", RAW.format(nbytes=nbytes)]
    return float(hpcdist("run", *options, name=name).stdout)


def test_a_link_is_no_faster_than_its_rate(own):
    hpcdist("up", "--hosts", "2", "--rate", "20mbit", name=own)
    assert seconds(2, 4_000_000, own) >= 0.8 * 4_000_000 / (20e6 / 8)


def test_slow_option_limits_the_rate_of_one_host(four):
    assert seconds(2, 2_000_000) >= 0.8 * 2_000_000 / (5e6 / 8)


def test_ranks_know_the_rate_of_the_slowest_link(four):
    program = (
        "from mpi4py import MPI; from hpcdist.transport.mpi import *; print(transport_of(MPI.COMM_WORLD).link_rate)"
    )
    assert python(2, program) == [str(5_000_000 // 8)] * 2


def test_rack_rate_limits_traffic_between_racks(four):
    assert seconds(4, 3_000_000) >= 0.8 * 3_000_000 / (10e6 / 8)


def reaches(host, other):
    """Return whether `other` answers a TCP connection request from `host`. A refusal counts as an answer."""
    cluster = state.load(NAME)
    address = cluster.network.host(other).address
    program = f"""
import socket
try:
    socket.create_connection(("{address}", 9), timeout=1)
except ConnectionRefusedError:
    print("answered")
except OSError:
    print("silence")
"""
    return namespaces.call(cluster.hosts[host], (sys.executable, "-c", program)).strip() == "answered"


def test_a_host_that_is_cut_off_is_unreachable_until_it_is_healed(four):
    assert reaches("n1", "n3")
    hpcdist("cut", "n3")
    assert states() == {"n1": "up", "n2": "up", "n3": "cut", "n4": "up"}
    assert not reaches("n1", "n3")
    assert not reaches("n3", "n1")
    assert reaches("n1", "n4")
    refused = hpcdist("run", "-n", "4", "--", "true", check=False)
    assert refused.returncode == 1
    assert "n3 is cut" in refused.stderr
    hpcdist("heal", "n3")
    eventually(lambda: reaches("n1", "n3"))


def started(ranks, *command, name=NAME):
    """Start a long-running job and return it once all its ranks are running."""
    argv = [*HPCDIST, "cluster", "run", "--name", name, "-n", str(ranks), "--", *command]
    job = subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    everywhere = {f"n{i + 1}" for i in range(ranks)}

    def there():
        ranks = [p for p in psutil.process_iter(["cmdline"]) if p.info["cmdline"] == list(command)]
        return {_host_of(rank, name) for rank in ranks} == everywhere

    eventually(there, story=lambda: "the ranks did not start")
    return job


def _host_of(process, name):
    """Return the host whose PID namespace contains `process`, or None."""
    cluster = state.load(name)
    here = {os.readlink(f"/proc/{first.pid}/ns/pid"): name for name, first in cluster.hosts.items() if first.alive()}
    try:
        return here.get(os.readlink(f"/proc/{process.pid}/ns/pid"))
    except OSError:
        return None


def test_killing_a_host_aborts_the_job_and_the_host_can_be_restarted(four):
    job = started(4, "sleep", "1001")
    hpcdist("kill", "n2")
    errors = job.communicate(timeout=30)[1]
    assert job.returncode == 1
    assert "n2 died during the job" in errors
    assert states()["n2"] == "dead"
    refused = hpcdist("run", "-n", "4", "--", "true", check=False)
    assert refused.returncode == 1
    assert "n2 is dead" in refused.stderr
    assert reaches("n1", "n3")
    assert not reaches("n1", "n2")
    hpcdist("heal", "n2")
    assert reaches("n1", "n2")
    assert python(4, WHERE)[1].startswith("1 n2 ")


GO_ON = """
import os, signal
from mpi4py import MPI
import hpcdist
world, rank = hpcdist.Resilient(MPI.COMM_WORLD), MPI.COMM_WORLD.rank
MPI.COMM_WORLD.Barrier()
if rank == 5:
    os.kill(os.getpid(), signal.SIGKILL)
world.run_with_retry(lambda: world.comm.Barrier())
print(rank, world.ranks)
"""


def test_ranks_tolerate_the_failure_of_a_remote_rank_that_some_never_contacted(four):
    done = hpcdist("run", "-n", "8", "--survive", "--", "python", "-c", GO_ON, check=False)
    left = [0, 1, 2, 3, 4, 6, 7]
    assert sorted(done.stdout.split("\n"))[1:] == [f"{rank} {left}" for rank in left], done.stderr


def test_a_fault_tolerant_job_fails_only_if_all_ranks_are_killed(four):
    assert hpcdist("run", "-n", "2", "--survive", "--", "true", check=False).returncode == 0
    done = hpcdist("run", "-n", "2", "--survive", "--", "sh", "-c", "kill -KILL $$", check=False)
    assert done.returncode == 137
    assert "all ranks were killed" in done.stderr


def test_job_returns_the_exit_code_of_its_ranks(four):
    assert hpcdist("run", "-n", "2", "--", "sh", "-c", "exit 3", check=False).returncode == 3


def test_killing_the_launcher_leaves_no_processes_on_the_hosts(four):
    job = started(4, "sleep", "1002")
    assert all(processes().values())
    job.kill()
    job.communicate()
    eventually(lambda: not any(processes().values()), story=processes)


def test_sigterm_ends_the_job_on_all_hosts(four):
    job = started(2, "sleep", "1003")
    job.send_signal(signal.SIGTERM)
    job.communicate(timeout=30)
    assert job.returncode != 0
    eventually(lambda: not any(processes().values()), story=processes)


def ours(listing):
    """Return the names in `listing` that only an hpcdist cluster would create."""
    return [word for word in listing.split() if word.startswith(("port-", "rack", "up1", "down1", "n1@"))]


def test_down_cleans_up_even_while_a_job_runs(own):
    hpcdist("up", "--hosts", "3", "--rate", "100mbit", name=own)
    job = started(3, "sleep", "1004", name=own)
    there = members(own) | {psutil.Process(job.pid), *psutil.Process(job.pid).children(recursive=True)}
    assert sum(map(lives, there)) > 6
    hpcdist("down", name=own)
    job.communicate(timeout=30)
    assert job.returncode != 0
    eventually(lambda: not any(map(lives, there)), story=lambda: [*filter(lives, there)])
    assert not state.folder(own).exists()
    for command in (["ip", "netns", "list"], ["ip", "-brief", "link"]):
        assert not ours(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
    gone = hpcdist("status", name=own, check=False)
    assert gone.returncode == 1
    assert "no cluster" in gone.stderr


def test_killing_up_midway_leaves_no_processes(own, tmp_path):
    ip, held = tmp_path / "ip", tmp_path / "held"  # holds `up` at host n8, so that it cannot finish before the kill
    wait = f"touch {held}; while [ -e {held} ]; do sleep 0.1; done"
    ip.write_text(f'#!/bin/sh\ncase " $* " in *" port-n8 "*) {wait};; esac\nexec {shutil.which("ip")} "$@"\n')
    ip.chmod(0o755)
    argv = [*HPCDIST, "cluster", "up", "--name", own, "--hosts", "9", "--rate", "100mbit"]
    building = subprocess.Popen(argv, env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"})
    eventually(held.exists)
    there = members(own)
    building.kill()
    held.unlink()
    assert building.wait() == -signal.SIGKILL
    assert len(there) > 16
    eventually(lambda: not any(map(lives, there | members(own))), story=lambda: [*filter(lives, there)])
    hpcdist("up", "--hosts", "2", "--rate", "100mbit", name=own)  # the name is free again
    assert states(own) == {"n1": "up", "n2": "up"}


def test_up_refuses_a_name_that_is_taken(four):
    refused = hpcdist("up", "--hosts", "2", "--rate", "1mbit", check=False)
    assert refused.returncode == 1
    assert "already up" in refused.stderr
    assert len(states()) == 4


@pytest.mark.soak
def test_two_clusters_are_isolated(four, own):
    hpcdist("up", "--hosts", "2", "--rate", "100mbit", name=own)
    job = started(4, "sleep", "1005")
    done = hpcdist("run", "-n", "2", "--", "python", "-c", WHERE, name=own)
    assert sorted(done.stdout.splitlines()) == ["0 n1 0 1", "1 n2 0 1"]
    hpcdist("down", name=own)
    assert job.poll() is None
    assert all(processes().values())
    job.terminate()
    job.communicate(timeout=30)
    assert set(states().values()) == {"up"}


@pytest.mark.soak
def test_shared_folder_is_mounted_over_the_front_end_and_back_end_networks(own, tmp_path):
    if any(shutil.which(tool) is None for tool in shared_folder.PACKAGES):
        pytest.skip("needs sshfs, socat and openssh-sftp-server")
    (tmp_path / "given").write_text("x" * (1 << 20))
    said = hpcdist(
        *("up", "--hosts", "2", "--rate", "200mbit", "--front-rate", "80mbit", "--folder", str(tmp_path)), name=own
    )
    back, front = (line.split(": ")[1] for line in said.stdout.splitlines()[-2:])
    for point, interface, other in ((back, "eth0", "eth1"), (front, "eth1", "eth0")):
        program = (
            "from pathlib import Path; from hpcdist.util.host import interfaces; before = interfaces.traffic(); "
            f"print(len(Path('{point}/given').read_text())); Path('{point}/{interface}').write_text('y'); "
            "print(*(f'{name}={each[\"received\"] >> 20}' for name, each in sorted(interfaces.since(before).items())))"
        )
        lines = hpcdist("exec", "--host", "n2", "--", "python", "-c", program, name=own).stdout.splitlines()
        assert lines[0] == str(1 << 20)
        assert f"{interface}=1" in lines[1].split()
        assert f"{other}=1" not in lines[1].split()
        assert (tmp_path / interface).read_text() == "y"
    teacher.make(tmp_path / "data.h5", 64, 64)
    train = ("run", "-n", "2", "--", "hpcdist", "train", "--back-end", "eth0", "--checkpoint-dir", f"{back}/saved")
    hpcdist(*train, "--data", f"{front}/data.h5", "--out", f"{front}/run", "--dry-run", name=own)
    for data, out, more in ((back, front, ()), (front, back, ("--preset", "server"))):
        said = hpcdist(*train, "--data", f"{data}/data.h5", "--out", f"{out}/run", *more, name=own, check=False)
        assert said.stderr.count("--back-end interface eth0; use a path on the front-end network") == 1, said.stderr
        assert not {"run", "saved"} & {each.name for each in tmp_path.iterdir()}
    hpcdist("kill", "n2", name=own)
    hpcdist("heal", "n2", name=own)
    assert hpcdist("exec", "--host", "n2", "--", "cat", f"{front}/eth1", name=own).stdout == "y"


def test_lossless_hosts_keep_small_tcp_windows_and_long_queues_after_healing(own):
    hpcdist("up", "--hosts", "2", "--rate", "200mbit", "--lossless", name=own)
    hpcdist("kill", "n2", name=own)
    hpcdist("heal", "n2", name=own)
    for host in ("n1", "n2"):
        asked = "cd /proc/sys/net/ipv4; cat tcp_wmem tcp_early_retrans; tc -raw qdisc show dev eth0"
        said = hpcdist("exec", "--host", host, "--", "sh", "-c", asked, name=own).stdout
        assert said.split()[2:4] == [str(256 << 10), "0"]
        assert "limit 1Gb" in said or "limit 1024Mb" in said
