"""A training job with few file descriptors is not disturbed by idle connections to its ports."""

import resource
import socket
import subprocess
import sys
from contextlib import ExitStack

import psutil
import pytest

CONNECTIONS = 1500


def diagnosis_ports(job):
    """Return the ports on which the ranks listen on loopback alone. MPI's own listen on all interfaces."""
    ranks = [each for each in psutil.Process(job.pid).children(recursive=True) if not each.children()]
    ends = [end for rank in ranks for end in rank.net_connections("tcp4") if end.status == psutil.CONN_LISTEN]
    return [end.laddr.port for end in ends if end.laddr.ip == "127.0.0.1"]


@pytest.mark.soak
@pytest.mark.limit(300)
def test_training_goes_on_while_its_port_has_1500_idle_connections(tmp_path, monkeypatch):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2 * CONNECTIONS:
        pytest.skip(f"this user may open only {hard} files")
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")
    train = f"train --data digits --model mlp --epochs 100000 --checkpoint-every 45 --out {tmp_path}"
    script = f'ulimit -n 1024 && exec "$0" -m hpcdist run -n 2 -- hpcdist {train}'
    how = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(["sh", "-c", script, sys.executable], **how) as job, ExitStack() as stack:
        stack.callback(job.terminate)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        epochs = (line for line in job.stdout if line.startswith("epoch"))
        next(epochs)
        port = diagnosis_ports(job)[0]
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 120)) for _ in range(CONNECTIONS)]
        assert idle[-1].recv(1)  # the rank has accepted them all
        saved = max(tmp_path.glob("checkpoints/step-*"))
        while max(tmp_path.glob("checkpoints/step-*"), default=saved) <= saved:
            assert next(epochs, None), "the job has ended"
