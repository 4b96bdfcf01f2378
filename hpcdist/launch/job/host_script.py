"""The shell lines that take the place of `supervise` if hpcdist is installed only inside a container.

A container cannot reach srun or scontrol. So the job script asks `hpcdist job --role plan` through the launcher, with
the host's environment as input, and evaluates the answer. That runs the steps, and asks for the verdict likewise.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Sequence

from hpcdist.errors import TOO_FEW_HOSTS
from hpcdist.launch import slurm
from hpcdist.launch.checks import check_timeout
from hpcdist.launch.job import outcome
from hpcdist.launch.job import state as notes
from hpcdist.launch.job.outcome import Ending
from hpcdist.launch.job.plan import make_plan
from hpcdist.launch.job.request import Request
from hpcdist.launch.job.steps import GRACE, log
from hpcdist.launch.job.supervise import REPEAT, START_UP, requeue_line, slow_check
from hpcdist.util.launcher_variables import parse_environment

MARK = "hpcdist-host: "  # precedes each line, because launchers and images print their own
TIMED_OUT = "124 | 137"  # the exit codes of `timeout`
FORWARDING = """\
trap 'cancelled=yes' TERM
trap 'asked=yes' USR2
(trap '' USR1; exec {launch}) &
step=$! began=$SECONDS next=0 code=0
while kill -0 $step 2>/dev/null; do
    sleep 1 & wait $! || true
    if [ "${{asked:-}}" ] && ((SECONDS >= next)) && {{ [ -e {started} ] || ((SECONDS > began + {start_up})); }}; then
        kill -USR1 $step 2>/dev/null || true
        next=$((SECONDS + {repeat}))
    fi
done
wait $step || code=$?
[ -z "${{cancelled:-}}" ] || exit $((code ? code : 143))
preemption=$({ask_preemption})
verdict=$(code=$code preemption=$preemption asked=${{asked:-}} env -0 | {judge} | sed -n 's/^[ 0-9:]*{mark}//p') || true
eval "$verdict"
echo "the launcher has failed after the program, as it does when a node is lost" >&2"""


def host_environment() -> dict[str, str]:
    """Read the output of `env -0`. Within a step, srun has replaced the variables that describe the job's request."""
    return parse_environment(os.fsdecode(sys.stdin.buffer.read()))


def marked(lines: Iterator[str]) -> str:
    """Return the text that the job script filters and evaluates."""
    return "\n".join(MARK + line for line in "\n".join(lines).split("\n"))


def launch_lines(request: Request, arguments: Sequence[str]) -> Iterator[str]:
    """Yield the lines that run the job. `arguments` are those of `hpcdist job`, without its role."""
    plan = make_plan(request, tries_launchers=False)
    for name, value in plan.variables.items():
        yield f"export {name}={shlex.quote(value)}"
    log(f"running: {shlex.join(request.program)}")
    outcome.begin(request)
    for check in plan.checks:
        yield f"code=0; timeout -k {GRACE} {check_timeout()} {shlex.join(check.argv)} </dev/null || code=$?"
        on_failure = "exit $code" if check.is_required else _echo(f"warning: {check.name} has failed")
        yield f"case $code in 0) ;; {TIMED_OUT}) {_echo(slow_check(check.name))} ;; *) {on_failure} ;; esac"
    yield FORWARDING.format(
        launch=shlex.join(plan.argv),
        started=shlex.quote(str(request.state.folder / notes.STARTED)),
        start_up=START_UP,
        repeat=REPEAT,
        judge=shlex.join([*plan.launch.launcher, "hpcdist", "job", "--role", "judge", *arguments]),
        ask_preemption=slurm.ASK_PREEMPTION,
        mark=MARK,
    )
    if request.requeue and request.job.is_slurm:
        yield requeue_line(request)
    yield f"exit {TOO_FEW_HOSTS}"


def verdict_lines(request: Request, host: dict[str, str]) -> Iterator[str]:
    """Yield the lines that end the job. All nodes answer, or this step would not run."""
    ending = Ending(int(host["code"]), bool(host["asked"]), preemption=host.get("preemption", ""))
    verdict = outcome.judge(request, ending, has_lost_node=lambda: False)
    log(verdict.message)
    if verdict.requeues:
        yield requeue_line(request)
    yield f"exit {verdict.code}"


def _echo(text: str) -> str:
    return f"echo {shlex.quote(text)} >&2"
