"""`hpcdist checkpoint prune`: what it removes, and when it refuses because the owner may be alive."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from pathlib import Path

import pytest
from checkpoint_tool import _small_pieces, call, ended, failed, flip_row, good, own, save
from support.checkpoint_files import steps_in

from hpcdist.checkpoint.fence import LOCK, OWNER

__all__ = ["_small_pieces"]  # fixtures


def test_prune_keeps_the_newest(tmp_path: Path) -> None:
    for step in (1, 2, 3, 40):
        save(tmp_path, step, writers=step % 3 + 1)
    (tmp_path / "step-00000041.tmp-abc").mkdir()
    (tmp_path / "step-00000002.damaged-abc").mkdir()
    (tmp_path / ".OWNER.0123456789ab").touch()
    text = good("prune", tmp_path, "--keep", 2)
    assert steps_in(tmp_path) == [3, 40]
    assert text.count("removed\n") == 4
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        LOCK, OWNER, "step-00000002.damaged-abc", "step-00000003", "step-00000040",
    ]  # fmt: skip


def test_prune_removes_drafts_and_damaged_checkpoints_regardless_of_keep(tmp_path: Path) -> None:
    save(tmp_path)
    draft, aside = tmp_path / "step-00000041.tmp-abc", tmp_path / "step-00000002.damaged-abc"
    draft.mkdir()
    aside.mkdir()
    assert f"{draft}: removed" in good("prune", tmp_path, "--keep", 1)
    assert aside.exists()
    assert not draft.exists()
    own(tmp_path, process=ended())
    assert f"{aside}: removed" in good("prune", tmp_path, "--keep", 1, "--damaged")
    assert not aside.exists()
    assert len(steps_in(tmp_path)) == 1


def test_prune_with_nothing_to_remove_does_not_take_ownership(tmp_path: Path) -> None:
    save(tmp_path)
    token = (tmp_path / OWNER).read_text()
    assert "no old checkpoints to remove" in good("prune", tmp_path, "--keep", 1)
    assert (tmp_path / OWNER).read_text() == token
    failed("prune", tmp_path, "--keep", 0, code=2)
    failed("prune", tmp_path, code=2)


def test_the_last_good_checkpoint_is_never_removed(tmp_path: Path) -> None:
    for step in (1, 2, 3):
        save(tmp_path, step)
    flip_row(tmp_path / "step-00000003", "parameters", 5)
    assert "all checkpoints to keep are damaged" in failed("prune", tmp_path, "--keep", 1)
    assert steps_in(tmp_path) == [1, 2, 3]
    own(tmp_path, process=ended())
    done = call("prune", tmp_path, "--keep", 2)
    assert done.exit_code == 0
    assert "Warning: damaged checkpoint" in done.stderr
    assert "step-00000002 was verified" in done.stdout
    assert steps_in(tmp_path) == [2, 3]


@pytest.fixture
def three(tmp_path: Path) -> Path:
    """A directory with three checkpoints, owned by a run that has ended."""
    for step in (1, 2, 3):
        save(tmp_path / "three", step)
    return tmp_path / "three"


def refused(directory: Path, why: str) -> None:
    """Check that prune removes nothing without --force."""
    text = failed("prune", directory, "--keep", 1)
    assert "in use by" in text
    assert why in text
    assert steps_in(directory) == [1, 2, 3]
    good("prune", directory, "--keep", 1, "--force")
    assert steps_in(directory) == [3]


def test_prune_refuses_while_the_owner_is_alive(three: Path) -> None:
    child = subprocess.Popen(["sleep", "100"])
    try:
        own(three, process=child.pid, time=time.strftime("%Y-%m-%d %H:%M:%S %z"))
        refused(three, "that process is alive on this host")
    finally:
        child.kill()
        child.wait()


def test_process_that_reused_the_owner_pid_is_not_the_owner(three: Path) -> None:
    own(three, process=os.getpid(), time="2020-01-01 00:00:00 +0000")
    good("prune", three, "--keep", 1)


def test_zombie_owner_counts_as_exited(three: Path) -> None:
    child = subprocess.Popen(["true"])
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    own(three, process=child.pid)
    good("prune", three, "--keep", 1)
    child.wait()


def test_prune_refuses_if_the_owner_is_on_another_host(three: Path) -> None:
    own(three, host="elsewhere", process=os.getpid(), time=time.strftime("%Y-%m-%d %H:%M:%S %z"))
    refused(three, "can only be checked on elsewhere")


def test_prune_refuses_if_the_owner_file_is_unreadable(three: Path) -> None:
    (three / OWNER).write_text("{")
    refused(three, "cannot be read")


SQUEUE = """#!/bin/sh
[ "$*" = "--noheader --format=%T --jobs=77" ] || exit 3
{body}
"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("echo RUNNING", "Slurm says that job 77 is RUNNING"),
        ("echo 'slurm_load_jobs error: Unable to contact slurm controller' >&2; exit 1", "Unable to contact"),
        ("true", None),
        ("echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1", None),
    ],
)
def test_prune_checks_the_owner_job_with_squeue(
    three: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, why: str | None
) -> None:
    put_squeue(tmp_path, monkeypatch, body)
    own(three, host="elsewhere", job="77")
    if why:
        refused(three, why)
    else:
        good("prune", three, "--keep", 1)


def put_squeue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str) -> None:
    """Put a fake squeue on PATH that replies as Slurm 22.05 does; unit tests have no real Slurm."""
    folder = tmp_path / "bin"
    folder.mkdir()
    (folder / "squeue").write_text(SQUEUE.format(body=body))
    (folder / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")


def test_prune_refuses_if_squeue_is_unavailable_for_the_owner_job(
    three: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    own(three, job="77")
    refused(three, "cannot run squeue to check job 77")


def test_a_job_may_prune_after_its_own_run(three: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put_squeue(tmp_path, monkeypatch, "echo RUNNING")
    monkeypatch.setenv("SLURM_JOB_ID", "77")
    own(three, job="77", host=socket.gethostname())
    good("prune", three, "--keep", 1)
