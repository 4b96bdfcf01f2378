"""Run one start of a job from its batch host: the checks, the program, the stop signal and the requeue."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import time
from contextlib import suppress
from functools import partial
from types import FrameType

from hpcdist.launch import slurm
from hpcdist.launch.checks import CHECK_TIMEOUT, check_timeout
from hpcdist.launch.job import outcome
from hpcdist.launch.job import state as notes
from hpcdist.launch.job.devices import probe_cuda_aware
from hpcdist.launch.job.outcome import Ending
from hpcdist.launch.job.plan import Plan, make_plan
from hpcdist.launch.job.request import Request
from hpcdist.launch.job.steps import ignore_stop_signal, log, run_check, shell_code
from hpcdist.util.launcher_variables import BatchJob

POLL = 0.2  # seconds
REPEAT = 5  # seconds between stop signals; ranks ignore them until they have installed their handlers
START_UP = 30  # seconds after which the ranks count as started, even if this host does not see rank 0's note


class Signals:
    """Takes note of the requests to stop. Slurm kills the ranks as soon as the script ends, so none ends it."""

    def __init__(self) -> None:
        self._received: set[int] = set()
        for number in (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._note)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])  # the script holds it back while Python starts

    def _note(self, number: int, frame: FrameType | None) -> None:
        self._received.add(number)

    @property
    def was_asked(self) -> bool:
        """Whether a time limit or a preemption is near."""
        return signal.SIGUSR1 in self._received

    @property
    def was_cancelled(self) -> bool:
        """Whether the user or the batch system is ending the job."""
        return bool(self._received - {signal.SIGUSR1})


def supervise(request: Request) -> int:
    """Run the job's program, requeue the job if that is due, and return the exit code."""
    signals = Signals()
    plan = make_plan(request, tries_launchers=True)
    outcome.begin(request)
    if request.restarts and request.uses_gpus:  # on this host alone, because others may be dead
        os.environ["HPCDIST_CUDA_AWARE"] = probe_cuda_aware()
    code = _run_checks(plan)
    if code == 0:
        code = 128 + signal.SIGTERM if signals.was_cancelled else _run_program(request, plan, signals)
    ending = Ending(code, signals.was_asked, signals.was_cancelled)
    verdict = outcome.judge(request, ending, partial(_has_lost_node, request.job))
    log(verdict.message)
    if verdict.requeues and not _requeue(request.job):
        log(refused_requeue(request))
        request.state.of_all_starts.remove()
    return verdict.code


def _requeue(job: BatchJob) -> bool:
    """Ask Slurm to requeue the job, and return whether it has agreed."""
    try:
        return subprocess.run(["scontrol", "requeue", job.id], check=False).returncode == 0
    except OSError as error:
        log(f"cannot start scontrol: {error.strerror}")
        return False


def refused_requeue(request: Request) -> str:
    """Return the advice for a site that does not let jobs requeue themselves."""
    setting = f" with OUT={shlex.quote(str(request.out))}" if request.is_trainer else ""
    return f"Slurm has refused the requeue; to continue, submit the job again{setting}"


def slow_check(name: str) -> str:
    """Return the warning about a check that has been ended."""
    return f"warning: {name} took over {check_timeout()} s, so the job runs without it (override: {CHECK_TIMEOUT})"


def _run_checks(plan: Plan) -> int:
    """Return the exit code of the first required check that fails, or 0."""
    for check in plan.checks:
        code = run_check(check.argv)
        if code is None:
            log(slow_check(check.name))
        elif code and check.is_required:
            return code
        elif code:
            log(f"warning: {check.name} failed with code {code}, so the job runs without it")
    return 0


def _run_program(request: Request, plan: Plan, signals: Signals) -> int:
    log(f"running: {shlex.join(request.program)}")
    launcher = subprocess.Popen(plan.argv, preexec_fn=ignore_stop_signal)
    began = next_signal = time.monotonic()
    while launcher.returncode is None:
        with suppress(subprocess.TimeoutExpired):
            launcher.wait(POLL)
        now = time.monotonic()
        must_stop = signals.was_asked or (
            signals.was_cancelled and not request.restarts
        )  # its ranks get Slurm's SIGTERM
        if must_stop and now >= next_signal and (now > began + START_UP or _has_started(request)):
            launcher.send_signal(signal.SIGUSR1)
            next_signal = now + REPEAT
    return shell_code(launcher.returncode)


def _has_started(request: Request) -> bool:
    """Return whether the launcher can pass a signal on. An earlier one may kill a rank that is being set up."""
    return request.restarts or request.state.read(notes.STARTED) is not None


def _has_lost_node(job: BatchJob) -> bool:
    """Ask the nodes: a crash ends the step long before Slurm notices, and Slurm requeues no job that has failed."""
    if job.nodes == 1 or not job.this_node:
        return False
    return slurm.nodes_answer(1, f"--nodelist={job.this_node}") and not slurm.nodes_answer(job.nodes)
