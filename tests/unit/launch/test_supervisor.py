"""The rank supervisor: it survives a killed child, sends the child's death notice, and leaves no orphans."""

import os
import signal
import socket
import subprocess
import sys
import time

import psutil
import pytest

from hpcdist.launch import supervisor

LEAVE = """
import socket, sys, time
from hpcdist.launch import supervisor
supervisor.leave(b"the last word", [("127.0.0.1", int(sys.argv[1]))])
print("left", flush=True)
time.sleep(600)
"""


def started(*command):
    command = [sys.executable, supervisor.__file__, *command]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=os.environ)


@pytest.fixture
def heir():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as heir:
        heir.bind(("127.0.0.1", 0))
        heir.settimeout(20)
        yield heir


def child_of(job):
    assert job.stdout.readline() == "left\n"
    (child,) = psutil.Process(job.pid).children()
    return child


def test_killed_rank_has_its_notice_sent_and_the_supervisor_exits_with_0(heir):
    with started(sys.executable, "-c", LEAVE, str(heir.getsockname()[1])) as job:
        child_of(job).kill()
        assert heir.recv(100) == b"the last word"
        assert job.wait(20) == 0
        assert "was killed by SIGKILL; the other ranks continue" in job.stderr.read()


def test_child_dies_with_the_supervisor(heir):
    with started(sys.executable, "-c", LEAVE, str(heir.getsockname()[1])) as job:
        child = child_of(job)
        job.kill()
        child.wait(20)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 3), (signal.SIGUSR2, 4), (None, 5)])
def test_signals_and_exit_codes_are_forwarded(number, code):
    program = "trap 'exit 3' TERM; trap 'exit 4' USR2; trap 'exit 9' USR1; echo ready; read line; exit 5"
    command = [sys.executable, supervisor.__file__, "sh", "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout.readline() == "ready\n"
        job.send_signal(signal.SIGUSR1)  # MPICH sends this when another rank dies
        time.sleep(0.01)
        if number:
            job.send_signal(number)
        else:
            job.communicate("\n")
        assert job.wait(20) == code


def test_the_count_of_deaths_outlasts_the_exec_of_the_launcher():
    program = """
import os
from hpcdist.launch import supervisor
os.execve("/bin/sh", ["sh", "-c", 'printf . >> "$HPCDIST_DEATHS" && cat "$HPCDIST_DEATHS"'], supervisor.death_counter())
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout == "."
