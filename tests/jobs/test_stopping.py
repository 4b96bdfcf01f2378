"""Signals to `hpcdist run`: ranks get time to stop, a second Ctrl-C ends them, and no process is left behind."""

import os
import pty
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest

from hpcdist.util.launcher_variables import RANK_VARIABLES

PATIENCE = 60
RUN = [sys.executable, "-m", "hpcdist", "run", "-n", "2"]
OUTSIDE = {name: value for name, value in os.environ.items() if name not in RANK_VARIABLES}

# Takes as long to stop as the test wants: until the file "go" exists.
SLOW_TO_STOP = """
import os, signal, sys, time
asked = []
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda *_: asked.append(1))
os.write(1, b"ready\\n")
while not asked:
    time.sleep(0.01)
os.write(1, b"asked\\n")
while not os.path.exists("go"):
    time.sleep(0.01)
open("saved" + os.environ["RANK"], "w").close()
while not (os.path.exists("saved0") and os.path.exists("saved1")):
    time.sleep(0.01)
sys.exit(85)
"""
HANDLING = [sys.executable, "-c", SLOW_TO_STOP]


def read_until(stream, word, count=1):
    while count:
        line = stream.readline()
        assert line, f"the job ended before it printed {word!r}"
        count -= word in line


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@contextmanager
def running(folder, *arguments):
    """Yield a job whose two ranks are ready, and check afterwards that all of its processes end."""
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([*RUN, *arguments], cwd=folder, env=OUTSIDE, start_new_session=True, **pipes) as job:
        members = []
        try:
            read_until(job.stdout, "ready", 2)
            members = psutil.Process(job.pid).children(recursive=True)
            yield job
            for _ in range(10 * PATIENCE):
                if not any(map(is_alive, psutil.wait_procs(members, 0.1)[1])):
                    break
            assert not any(map(is_alive, members))
        finally:
            job.kill()
            for process in filter(is_alive, members):
                process.kill()


@pytest.mark.parametrize(
    ("kill", "number", "arguments"),
    [
        (os.killpg, signal.SIGINT, ["--", *HANDLING]),
        pytest.param(os.kill, signal.SIGTERM, ["--survive", "--", *HANDLING], marks=pytest.mark.long),
        pytest.param(
            os.kill, signal.SIGTERM, ["--", "sh", "-c", '"$@"; exit $?', "sh", *HANDLING], marks=pytest.mark.long
        ),
    ],
    ids=["Ctrl-C", "SIGTERM with --survive", "SIGTERM through a script"],
)
def test_ranks_get_the_time_that_they_need(tmp_path, kill, number, arguments):
    with running(tmp_path, *arguments) as job:
        kill(job.pid, number)
        read_until(job.stdout, "waiting for the ranks to stop")
        job.terminate()  # a repeated SIGTERM is no reason to hurry
        with pytest.raises(subprocess.TimeoutExpired):
            job.wait(1.5)  # mpirun on its own would have killed the ranks by now
        (tmp_path / "go").touch()
        assert job.wait(PATIENCE) == 85
        assert "-----" not in job.stdout.read()
    assert sorted(path.name for path in tmp_path.glob("saved*")) == ["saved0", "saved1"]


def test_sigusr1_reaches_the_ranks_and_their_stop_is_no_error(tmp_path):
    (tmp_path / "go").touch()
    with running(tmp_path, "--", *HANDLING) as job:
        job.send_signal(signal.SIGUSR1)
        assert job.wait(PATIENCE) == 85
        assert "-----" not in job.stdout.read()


def test_a_signal_that_kills_all_ranks_fails_a_fault_tolerant_job(tmp_path):
    with running(tmp_path, "--survive", "--", "sh", "-c", "echo ready; exec sleep 600") as job:
        job.send_signal(signal.SIGUSR2)
        assert job.wait(PATIENCE) == 128 + signal.SIGUSR2
        assert "all ranks were killed" in job.stdout.read()


@pytest.mark.long
def test_terminal_feeds_rank_0_and_its_second_ctrl_c_ends_the_job(tmp_path):
    keyboard, terminal = pty.openpty()
    program = "import os; os.environ['RANK'] == '0' and print('got', input(), flush=True)" + SLOW_TO_STOP
    command = [*RUN, "--stdin", "--", sys.executable, "-c", program]
    with (
        subprocess.Popen(command, cwd=tmp_path, env=OUTSIDE, preexec_fn=lambda: os.login_tty(terminal)) as job,
        open(keyboard) as screen,
    ):
        try:
            os.write(keyboard, b"this\n")
            read_until(screen, "ready", 2)
            members = psutil.Process(job.pid).children(recursive=True)
            os.write(keyboard, b"\x03")
            read_until(screen, "waiting for the ranks to stop")
            os.write(keyboard, b"\x03")
            assert job.wait(PATIENCE) == 130
        finally:
            job.kill()
            os.close(terminal)
    assert not any(map(is_alive, members))


@pytest.mark.parametrize(
    ("number", "script"),
    [
        (signal.SIGINT, "echo ready; sleep 600"),
        pytest.param(signal.SIGTERM, "trap '' TERM; echo ready; sleep 600", marks=pytest.mark.long),
    ],
)
def test_program_without_a_handler_ends(tmp_path, number, script):
    with running(tmp_path, "--", "sh", "-c", script) as job:
        job.send_signal(number)
        assert job.wait(PATIENCE) == 128 + number


@pytest.mark.long
def test_script_does_not_continue_after_its_program_has_stopped(tmp_path):
    (tmp_path / "go").touch()
    with running(tmp_path, "--", "sh", "-c", '"$@"; sleep 600', "sh", *HANDLING) as job:
        job.terminate()
        assert job.wait(PATIENCE) == 143
    assert (tmp_path / "saved1").exists()


@pytest.mark.parametrize("kill", [pytest.param(os.kill, marks=pytest.mark.long), os.killpg])
def test_sigkill_leaves_nothing_running(tmp_path, kill):
    with running(tmp_path, "--", *HANDLING) as job:
        assert psutil.Process(job.pid).num_threads() == 1, "mpirun would get several signals"
        kill(job.pid, signal.SIGKILL)
        assert job.wait(PATIENCE) == -signal.SIGKILL


@pytest.mark.parametrize(("said", "has_banner"), [("Error: no such file", False), ("something", True)])
def test_banner_names_a_failed_rank_unless_the_program_reported_the_error(said, has_banner):
    script = f"[ $RANK = 0 ] || exec sleep 600; echo {said} >&2; echo out; sleep 0.2; exit 3"
    done = subprocess.run([*RUN, "sh", "-c", script], env=OUTSIDE, capture_output=True, text=True, timeout=PATIENCE)
    assert (done.returncode, done.stdout.split(), done.stderr.splitlines()[0]) == (3, ["out"], said)
    assert ("non-zero status" in done.stderr) == has_banner


SIGNALLED_WHILE_EXITING = """
import atexit, signal, sys
atexit.register(signal.raise_signal, signal.{second})
import numpy as np
from mpi4py import MPI
import hpcdist
from hpcdist.cli.main import main
from hpcdist.train.step.trainer import Trainer

def ask(*arguments):
    signal.raise_signal(signal.SIGUSR1)

{loop}
"""
LOOPS = {
    "Run": "for _ in hpcdist.Run('out', weights=np.ones(2)).enumerate(range(3)): ask()",
    "StopSignal": "with hpcdist.StopSignal(MPI.COMM_WORLD) as stop: ask(); sys.exit(85 * stop.received())",
    "train": "step = Trainer.step; Trainer.step = lambda *a: ask() or step(*a); main(['train', '--data', 'teacher'])",
}


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("second", ["SIGUSR1", "SIGTERM"])
@pytest.mark.paired
def test_a_second_signal_does_not_kill_a_process_that_has_stopped_and_is_exiting(tmp_path, loop, second):
    script = SIGNALLED_WHILE_EXITING.format(second=second, loop=LOOPS[loop])
    done = subprocess.run([*RUN[:-1], "1", sys.executable, "-c", script], cwd=tmp_path, env=OUTSIDE, check=False)
    assert done.returncode == 85
