"""`hpcdist run` when a process, a file or a reader has gone, or a program is not what it seems."""

import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import click
import psutil
import pytest

from hpcdist.errors import LaunchError
from hpcdist.launch import launcher, launcher_output, processes, shm_cleanup, standard_input, supervisor
from hpcdist.launch.torch_variables import refuse_torchrun


def test_a_launcher_that_cannot_be_executed_is_refused(tmp_path, monkeypatch):
    (mpirun := tmp_path / "mpirun").write_text("#!/absent/interpreter\n")
    mpirun.chmod(0o755)
    monkeypatch.setattr(launcher, "ASK_LIBRARY", "print('Open MPI')")
    with pytest.raises(click.ClickException, match="mpirun is not a launcher of Open MPI, MPICH or Intel MPI"):
        launcher.find(str(mpirun))


def test_a_process_that_has_exited_has_no_family_and_no_handlers():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        process = psutil.Process(child.pid)
    assert processes.family(process) == []
    assert not processes.handles(process, signal.SIGTERM)


def test_clean_up_passes_over_what_another_job_removes_meanwhile(tmp_path, monkeypatch):
    (tmp_path / f"sm_segment.vm.{os.geteuid()}.00010001.0").symlink_to("gone")
    (folder := tmp_path / f"{shm_cleanup.OWN}1").mkdir()
    os.utime(folder, (0, 0))
    lock = shm_cleanup._lock

    def lock_too_late(path):
        path.rmdir()
        return lock(path)

    monkeypatch.setattr(shm_cleanup, "_lock", lock_too_late)
    assert shm_cleanup.remove(tmp_path) == 0
    assert not folder.exists()


def test_input_counts_as_shared_if_the_parent_cannot_be_inspected(monkeypatch):
    monkeypatch.setattr(os, "getppid", lambda: 0)  # as when the parent is outside the container
    assert standard_input._parent_may_share()


def test_mpi_is_refused_as_the_init_method_under_torchrun(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setenv("WORLD_SIZE", "1")
    refuse_torchrun()
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(LaunchError, match="needs an MPI launcher; under torchrun, leave init_method out"):
        refuse_torchrun()


def test_the_job_fails_when_its_last_rank_is_killed(tmp_path):
    (deaths := tmp_path / "deaths").touch()
    environment = os.environ | {supervisor.DEATHS: str(deaths), "PMI_SIZE": "2", "PMI_RANK": "0"}
    command = [sys.executable, supervisor.__file__, "sh", "-c", "kill -KILL $$"]
    first, last = (subprocess.run(command, env=environment, capture_output=True, text=True, check=False) for _ in "12")
    assert (first.returncode, last.returncode) == (0, 128 + signal.SIGKILL)
    assert "rank 0 was killed by SIGKILL; the other ranks continue" in first.stderr
    assert "all ranks were killed, the last by SIGKILL" in last.stderr


def relay_with_failing_write(monkeypatch, error):
    """Return a relay whose first write to stderr raises `error`, and the list of its later writes."""
    errors, written = [error], []

    def write(descriptor, data):
        if errors:
            raise errors.pop()
        written.append(bytes(data))
        return len(data)

    monkeypatch.setattr(launcher_output, "os", SimpleNamespace(**vars(os) | {"write": write}))
    return launcher_output.Relay(), written


def test_output_is_kept_while_a_non_blocking_stderr_is_full(monkeypatch):
    relay, written = relay_with_failing_write(monkeypatch, BlockingIOError())
    os.write(relay.stderr, b"a line\n")
    relay.start()
    relay.finish()
    assert written == [b"a line\n"]


def test_mpirun_gets_a_broken_pipe_when_the_reader_has_gone(monkeypatch):
    relay, written = relay_with_failing_write(monkeypatch, BrokenPipeError())
    with open(relay.stderr, "wb", buffering=0) as of_mpirun:
        of_mpirun.write(b"a line\n")
        relay.finish()
        with pytest.raises(BrokenPipeError):
            of_mpirun.write(b"another\n")
    assert written == []
