"""The `hpcdist job` command."""

from __future__ import annotations

import os
import shlex
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

import click

from hpcdist.launch import slurm
from hpcdist.launch.job import devices, rank
from hpcdist.launch.job.request import Request
from hpcdist.launch.job.state import State
from hpcdist.launch.job.steps import OWN_VARIABLES
from hpcdist.launch.launcher import with_interpreter
from hpcdist.launch.restarts.reports import ATTEMPT
from hpcdist.util.job_record import own_job
from hpcdist.util.launcher_variables import BatchJob, Environment, batch_job, gpus_of_step, is_later_task, world_rank

# The steps of a job run this command again, because only its name is known inside a container.
ROLES = ("survey", "check", "rank", "attempt", "plan", "judge")
# The settings that a container may not have inherited from the host.
SETTINGS = ("LAUNCH", "OUT", "IDLE_STARTS")


class _JobCommand(click.Command):
    """Says where a wrong option may come from. It is read in a job's log, and a script has usually passed it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except (click.NoSuchOption, click.BadParameter) as error:
            # For an unknown option, click would suggest one that only has a similar name.
            problem = error.message if isinstance(error, click.NoSuchOption) else error.format_message()
            raise click.UsageError(
                f"{problem} If your job script passes this, replace the script with a copy of this "
                "release's jobscripts/job.sbatch, and submit it as `sbatch job.sbatch PROGRAM ARGUMENTS`.",
                ctx,
            ) from None


@click.command(cls=_JobCommand, context_settings={"allow_interspersed_args": False})
@click.option("--requeue", is_flag=True, help="Requeue the job if it stops with a checkpoint or loses a node.")
@click.option("--name", help="The output folder, unless OUT or the trainer's --out names one. Default: job-JOBID.")
@click.option(
    "--devices",
    type=click.Choice(devices.MAPPINGS),
    default=devices.NEAREST,
    show_default=True,
    help="Each rank's GPU and NIC: the nearest to its cores; by its local rank; or left to the program.",
)
@click.option("--nodes", type=click.IntRange(min=1), help="Use only this many of the job's nodes.")
@click.option("--bind-cores", is_flag=True, help="Let srun bind the ranks to cores. Default: for the nearest GPUs.")
@click.option("--doctor", is_flag=True, help="Run hpcdist doctor first, and fail on a problem. Not with --restarts.")
@click.option("--restarts", is_flag=True, help="After a failure, start COMMAND again in this job, on a spare host.")
@click.option("--once", is_flag=True, help="Run COMMAND in one process, with the variables that its own steps need.")
@click.option("--print-launcher", is_flag=True, help="Print the launcher that works here, for a script of your own.")
@click.option("--dry-run", is_flag=True, help="Print the decisions and the commands without running anything.")
@click.option("--role", type=click.Choice(ROLES), hidden=True)
@click.option("--state", type=click.Path(path_type=Path), hidden=True)
@click.option("--cores", default=0, hidden=True)
@click.option("--with-gpus", type=bool, hidden=True)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def job(role: str | None, once: bool, print_launcher: bool, dry_run: bool, **options: Any) -> None:
    """Run COMMAND on the ranks of this Slurm or PBS job, with the launcher that works here.

        hpcdist job --requeue -- hpcdist train --data mine.h5

    The ranks follow the allocation: the tasks that it asks for, or else one per GPU, or else one per node. Each
    decision is printed with its override. The variable LAUNCH replaces the launcher, and OUT the output folder.
    With --restarts, the variables RESTARTS, SPARES, MIN_HOSTS, REPLICA and HOST_TIMEOUT apply; see docs/failures.md.

    SIGUSR1 is passed on to the ranks. A program that then saves and exits with code 85 has stopped with a checkpoint.
    hpcdist train gets an output folder, --resume auto and, in a job with GPUs, --device cuda.

    Cores: The ranks share a node's cores equally. Each runs one thread per core, or a single thread if the job asks for
    tasks but not for their cores. With GPUs, srun binds the ranks to cores unless SLURM_CPU_BIND is set. Open MPI's
    mpirun binds them if the site confines jobs to their cores, and otherwise leaves a rank with several cores unbound.

    Devices: Each rank finds its GPU in HPCDIST_GPU and its RDMA ports in UCX_NET_DEVICES. If the ports disagree with
    `nvidia-smi topo -m`, set NICS="mlx5_0:1 mlx5_1:1" for GPU 0, 1 and so on. CUDA_VISIBLE_DEVICES keeps its order, so
    a script can select its GPU by LOCAL_RANK. mpirun ignores Slurm's GPU binding.

    LAUNCH: The job adds the missing options for nodes, ranks, cores and GPUs, unless LAUNCH sets the number of ranks. A
    binding option in LAUNCH overrides the job's. A container's launcher must pass the standard input to rank 0.

    Requeueing: Keep USR1 in --signal, because USR2 works only once the ranks have started, and TERM counts as scancel.
    The job fails after IDLE_STARTS (default 3) starts in a row without progress. Your own program has made progress if
    it stops on request or runs for 5 minutes. A launcher can return 0 after a failure, so the job goes by the trainer's
    record and the ranks' own exit codes, which they note in the temporary folder .job-JOBID.

    Slurm: Only the first part of a heterogeneous job runs. A job that is submitted from another ignores the inherited
    SLURM_ variables if scontrol answers; before Slurm 23.02, unset SLURM_NTASKS first. With Slurm 24.05 to 25.11, a
    completed job can start once more if a save outlasted a preemption's grace time, or after more than three
    preemptions. Under PreemptMode=CANCEL, a preempted job ends as PREEMPTED, so let its successors depend on afterany.

    PBS: The tasks are those of mpiprocs, and the GPUs those in CUDA_VISIBLE_DEVICES.
    """
    command = options["command"] = with_interpreter(options["command"], "python")
    of_rank = {name: options.pop(name) for name in ("state", "cores", "with_gpus")}
    if role and role not in ("plan", "judge"):
        sys.exit(_run_rank(role, command, options["devices"], **of_rank))
    program = command[0] if command else ""
    needs_program = once or not print_launcher
    if (needs_program and not program) or program.startswith("-"):
        raise click.UsageError("no program given; name one, as in `hpcdist train --data mine.h5` or `python mine.py`")
    try:
        if role:
            _answer_host(role, options)
        elif is_later_task(os.environ):
            raise click.ClickException("hpcdist job starts the ranks itself; run it once, without srun")
        else:
            for name in os.environ.pop(OWN_VARIABLES, "").split():
                os.environ.pop(name, None)
            _run(_request(own_job(), slurm.environment_of_step, options), once, print_launcher, dry_run)
    except OSError as error:
        raise click.ClickException(str(error)) from None


def _run_rank(role: str, command: Sequence[str], mapping: str, state: Path | None, cores: int, with_gpus: bool) -> int:
    notes = State(state) if state else None
    if role == "survey":
        if notes and world_rank(os.environ) == 0:
            devices.probe_cuda_aware(notes)
        return 0
    step = role + os.environ.get(ATTEMPT, "")
    try:
        variables = devices.variables_for(mapping, notes if with_gpus else None, step, cores)
    except RuntimeError as error:
        raise click.ClickException(f"{socket.gethostname()}: {error}") from None
    return rank.run(command, variables, None if role == "attempt" else notes, is_check=role == "check")


def _request(allocation: BatchJob | None, of_step: Callable[[], Environment], options: dict[str, Any]) -> Request:
    """Return the request, given the job and a function that returns the variables of one of its steps."""
    if allocation is None:
        raise click.ClickException(
            "this is no Slurm or PBS job; submit the script with sbatch or qsub, or use `hpcdist run` on this machine"
        )
    # An exclusive job has all GPUs of its nodes, but its steps may get only those that it has asked for.
    # On a login node, salloc does not show --gres at all.
    may_have_gpus = allocation.has_gpus or (allocation.cpus and not allocation.this_node)
    is_unsure = options["devices"] == devices.NEAREST and may_have_gpus and not allocation.has_gpu_request
    if is_unsure and (gpus := gpus_of_step(of_step())) is not None:
        allocation = allocation._replace(gpus_per_node=gpus)
    return Request(allocation, **options)


def _run(request: Request, once: bool, print_launcher: bool, dry_run: bool) -> None:
    from hpcdist.launch.job.plan import make_plan, step_variables  # the parents of the ranks need none of this
    from hpcdist.launch.job.supervise import supervise

    if once and dry_run:
        click.echo(shlex.join(request.command))
        return
    if once:
        os.environ.update(step_variables(request, request.job.cpus_per_task or 1))
        if not request.job.cpus_per_gpu:  # srun refuses to get both, and until 23.02 inherits no --cpus-per-task
            os.environ["SRUN_CPUS_PER_TASK"] = str(request.job.cpus_per_task or 1)
        _become(request.command)
    if not (print_launcher or dry_run):
        sys.exit(supervise(request))
    plan = make_plan(request, tries_launchers=not dry_run)
    if print_launcher:
        click.echo(" ".join(plan.launch.launcher))
    else:
        click.echo(shlex.join(["export", *(f"{name}={value}" for name, value in plan.variables.items())]))
        for argv in (*(check.argv for check in plan.checks), plan.argv):
            click.echo(shlex.join(argv))


def _become(argv: Sequence[str]) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the program would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(argv[0], [*argv])
    except OSError as error:
        raise click.ClickException(f"cannot start {argv[0]}: {error.strerror}") from None


def _answer_host(role: str, options: dict[str, Any]) -> None:
    """Print shell lines for a job script on a host without hpcdist. All ranks get here, and the first answers."""
    if world_rank(os.environ):
        return
    if options["restarts"]:
        raise click.UsageError("--restarts needs hpcdist on the hosts, and not only in a container")
    from hpcdist.launch.job import host_script

    host = host_script.host_environment()
    os.environ.update({name: host[name] for name in SETTINGS if name in host})
    request = _request(batch_job(host), lambda: os.environ, options)
    if role == "judge":
        lines = host_script.verdict_lines(request, host)
    else:
        lines = host_script.launch_lines(request, sys.argv[sys.argv.index("--role") + 2 :])
    click.echo(host_script.marked(lines))
