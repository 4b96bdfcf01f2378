"""Judge how a start of a job has ended, and whether the job is requeued. File times play no part in that."""

from __future__ import annotations

import json
import shlex
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import click

from hpcdist.errors import STOPPED, TOO_FEW_HOSTS
from hpcdist.launch import slurm
from hpcdist.launch.checks import count_in
from hpcdist.launch.job import state as notes
from hpcdist.launch.job.request import Request
from hpcdist.launch.job.steps import log
from hpcdist.util.storage import patiently

IDLE_STARTS = 3
USEFUL_SECONDS = 300  # a program without a record counts as making progress if it has run for this long
CUT_SHORT = 128 + signal.SIGUSR1  # the exit code of a sweep at a time limit; a requeue would only start it over
PROGRESS = "progress"  # the note with the starts in a row without progress, and the most progress so far


class Ending(NamedTuple):
    """The launcher's exit code, whether the job got SIGUSR1 (a time limit), and whether it got SIGTERM or SIGINT."""

    code: int
    was_asked: bool = False
    was_cancelled: bool = False
    preemption: str = ""  # the output of `slurm.ASK_PREEMPTION`


class Verdict(NamedTuple):
    """The job's exit code, the last line of its log, and whether to requeue it."""

    code: int
    message: str
    requeues: bool = False


def begin(request: Request) -> None:
    """Create the output folder, and note what `judge` compares with."""
    count_in("IDLE_STARTS", IDLE_STARTS)  # refuse a wrong value now, and not at the time limit
    state = request.state
    state.remove()
    try:
        state.write(notes.BEGAN, time.time())
        state.write(notes.EARLIER_LAUNCH, _last_launch(request).get("id"))
    except OSError as error:
        message = f"cannot write into {request.out.absolute()}: {error.strerror}; set OUT to another folder"
        raise click.ClickException(message) from None


def judge(request: Request, ending: Ending, has_lost_node: Callable[[], bool]) -> Verdict:
    """Return the verdict on this start, and remove the notes that are no longer needed."""
    would_requeue = request.requeue and request.job.may_requeue
    may_requeue = would_requeue and not ending.was_cancelled
    verdict = _of_restarts(ending) if request.restarts else _of_step(request, ending)
    if may_requeue and verdict.code not in (0, CUT_SHORT) and "PreemptTime" in ending.preemption:
        request.state.remove()
        by_slurm = slurm.requeues_by_itself(ending.preemption)
        action = f"{'Slurm is ' if by_slurm else ''}requeueing job {request.job.id}, which is preempted"
        return Verdict(verdict.code, f"{verdict.message}; {action}", requeues=not by_slurm)
    if may_requeue and verdict.code and not (verdict.requeues or request.restarts) and has_lost_node():
        verdict = Verdict(TOO_FEW_HOSTS, "a node does not answer", requeues=True)
    if verdict.requeues and would_requeue and ending.was_cancelled and not ending.was_asked:
        log("a cancelled job is not requeued; nor is one at its time limit, unless it has --signal=B:USR1@120")
    if verdict.requeues and may_requeue:
        verdict = _unless_idle(request, ending, verdict)
    elif verdict.code and request.is_trainer and not request.study:
        out = shlex.quote(str(request.out))
        advice = f"to continue from a checkpoint, if there is one, submit again with OUT={out}"
        verdict = Verdict(verdict.code, f"{verdict.message}; {advice}")
    else:
        verdict = verdict._replace(requeues=False)
    (request.state if verdict.requeues else request.state.of_all_starts).remove()
    return verdict


def _of_restarts(ending: Ending) -> Verdict:
    """`hpcdist run --restarts` watches the ranks itself, so its exit code is reliable."""
    preempted = 128 + signal.SIGTERM
    return Verdict(ending.code, f"ended with code {ending.code}", ending.code in (STOPPED, preempted, TOO_FEW_HOSTS))


def _of_step(request: Request, ending: Ending) -> Verdict:
    state = request.state
    launch = _last_launch(request)
    is_new = state.read(notes.EARLIER_LAUNCH) not in (None, str(launch.get("id")))
    recorded = launch.get("outcome") if is_new else None
    crash = state.read(notes.CRASHED)
    if not crash and (recorded == "stopped" or state.read(notes.STOPPED) is not None):
        return Verdict(STOPPED, "stopped with a checkpoint", requeues=True)
    if recorded == "complete" or (ending.code == 0 and state.read(notes.EXITED) == "0"):
        has_results = request.is_trainer or request.name
        return Verdict(0, f"complete; results are in {request.out}" if has_results else "complete")
    if ending.was_asked and str(CUT_SHORT) in (state.read(notes.FAILED) or "").split():
        return Verdict(CUT_SHORT, "stopped before the time limit, with the results so far")
    if ending.was_asked:  # the last save has failed, so the next start resumes from the one before
        return Verdict(STOPPED, "stopped without a new checkpoint", requeues=True)
    codes = state.read(notes.FAILED) or str(ending.code or crash or 0)
    code = int(codes.split()[0])  # several ranks may have written it
    if code == 0:
        return Verdict(1, "failed: the launcher returned 0, but rank 0 has not completed; see the messages above")
    if ending.was_cancelled:
        return Verdict(code, f"cancelled, with code {code}")
    return Verdict(code, f"failed with code {code}; see the messages above")


def _last_launch(request: Request) -> dict[str, Any]:
    """Return the last entry of the run's record, or an empty one. The trainer reports and repairs a damaged record."""
    if request.is_trainer:
        with suppress(OSError, ValueError, LookupError, TypeError):
            return dict(json.loads(patiently((request.out / "run.json").read_bytes))["launches"][-1])
    return {}


def _unless_idle(request: Request, ending: Ending, verdict: Verdict) -> Verdict:
    """Return the verdict that requeues the job, unless IDLE_STARTS starts in a row have made no progress."""
    lasting = request.state.of_all_starts
    idle, best = map(int, (lasting.read(PROGRESS) or "0 0").split())
    progress = _progress(request, ending)
    idle = 0 if progress > best else idle + 1
    if idle >= count_in("IDLE_STARTS", IDLE_STARTS):
        return Verdict(1, f"no progress in {idle} starts; not requeueing the job (override: IDLE_STARTS)")
    with suppress(OSError):  # failing storage is one of the reasons to requeue
        lasting.write(PROGRESS, f"{idle} {max(progress, best)}")
    return verdict._replace(message=f"{verdict.message}; requeueing job {request.job.id}")


def _progress(request: Request, ending: Ending) -> int:
    """Return the trainer's step. For another program, return the number of this start if it was useful, or else 0."""
    if request.is_trainer:
        return _last_launch(request).get("last_step") or 0
    if ending.was_asked:
        is_useful = request.restarts or request.state.read(notes.STOPPED) is not None
    else:
        is_useful = time.time() - float(request.state.read(notes.BEGAN) or "inf") >= USEFUL_SECONDS
    return request.job.start if is_useful else 0
