"""The `hpcdist run` command. It execs MPICH's launcher, or runs Open MPI's as a child (see `foreground`)."""

from __future__ import annotations

import os
import shlex
import site
import socket
import sys
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click

from hpcdist.launch import foreground, standard_input, supervisor, torch_variables, ucx
from hpcdist.launch.launcher import environment, find, launch, own_memory, require_one_program, with_interpreter
from hpcdist.launch.restarts.options import restart_options, settings_from
from hpcdist.util.job_record import own_job
from hpcdist.util.launcher_variables import TORCH_NAMES, is_interactive_step, rank_variable, variables_of_step


# Arguments after COMMAND belong to it, with or without a `--` before it.
@click.command(context_settings={"allow_interspersed_args": False})
@click.option(
    *("-n", "-np", "--np", "--nproc-per-node", "ranks"),
    type=click.IntRange(min=1),
    required=True,
    help="Number of ranks to start.",
)
# Users of mpirun and torchrun type these, and this command always behaves as they ask.
@click.option("--oversubscribe", "--allow-run-as-root", "--standalone", is_flag=True, hidden=True, expose_value=False)
@click.option(
    "--mpirun",
    metavar="PATH",
    help="The mpirun or mpiexec to use. Default: the first one found that matches mpi4py's MPI library.",
)
@click.option("--dry-run", is_flag=True, help="Print the mpirun command line without running it.")
@click.option("--survive", is_flag=True, help="Keep the job running when ranks die (fault tolerance).")
@click.option(
    "--cuda-aware",
    is_flag=True,
    help="Let Open MPI send GPU memory, through the UCX of the extra `ucx` or `ucx13`. Explicit code needs that.",
)
@click.option(
    "--stdin/--no-stdin",
    default=None,
    help="Pass the standard input to rank 0, or give it an empty one. By default, only a file or pipe redirected to "
    "this command is passed on, and not with --restarts. Reading any other input that may hold data fails.",
)
@restart_options
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def run(
    ranks: int,
    mpirun: str | None,
    dry_run: bool,
    survive: bool,
    cuda_aware: bool,
    stdin: bool | None,
    command: tuple[str, ...],
    **more: Any,
) -> None:
    """Run COMMAND on several ranks of this machine, with the right mpirun and its options.

    This also works as root, with more ranks than cores, and from a virtual environment that is not activated:

        hpcdist run -n 4 -- python train.py

    A Python script needs no `python` before it.

    Each rank gets the variables that PyTorch scripts expect from torchrun: RANK, WORLD_SIZE, LOCAL_RANK,
    LOCAL_WORLD_SIZE, MASTER_ADDR and MASTER_PORT. The last two keep the values that you have set.

    After Ctrl-C or SIGTERM, ranks that handle the signal get as much time as they need, for example to write a
    checkpoint. A second Ctrl-C or a SIGKILL ends the job at once, but a second SIGTERM does not. SIGUSR1 and SIGUSR2
    are passed on to the ranks. To simulate a crash, kill the ranks themselves.

    With --restarts, the program is started again after a failure, and finds the attempt's number in HPCDIST_ATTEMPT.
    Within a Slurm job, the ranks then run on the job's hosts; those that are not needed are spares.

    A spare replaces a lost host, or the host on which the program failed first; the trainer's storage errors blame no
    host. After two faults, a host is used only if the job cannot run without it, and one that Slurm has marked down is
    not taken back. After two equal failures without progress, or three if the hosts have changed, the job ends with the
    program's exit code. If too few hosts answer for 12 host timeouts, the code is 75. With restarts, HPCDIST_TIMEOUT
    defaults to 600 and HPCDIST_TIMEOUT_ACTION to abort. After scancel, the ranks have Slurm's KillWait to save.
    """
    _leave_interactive_step()
    for name in TORCH_NAMES:  # all ranks would inherit the caller's
        os.environ.pop(name, None)
    _warn_if_dropin_is_ignored()
    command = with_interpreter(command, sys.executable)
    for_gpus = ucx.variables(find(mpirun), os.environ) if cuda_aware else {}
    os.environ.update(for_gpus)
    if more["restarts"] is not None:
        if survive or dry_run or stdin:
            raise click.UsageError("--restarts cannot be combined with --survive, --dry-run or --stdin")
        if stdin is None:
            advice = "with --restarts, let the program open a file"
            command = tuple(standard_input.without_input(command, advice))
        sys.exit(_run_with_restarts(ranks, mpirun, command, more))
    if given := [name for name, value in more.items() if value is not None]:
        raise click.UsageError(f"--{min(given).replace('_', '-')} requires --restarts")
    launcher = find(mpirun)
    cores = len(os.sched_getaffinity(0))
    root = os.geteuid() == 0
    if survive:
        require_one_program(command)
    command = tuple(torch_variables.with_rank(command))
    if not dry_run and stdin is None:
        command = tuple(standard_input.with_default_input(command))
    elif not dry_run and stdin and standard_input.can_reopen():
        command, stdin = tuple(standard_input.reading_on_rank_0(command)), False
    endings = None
    if survive and launcher.maker == "Open MPI" and not dry_run:
        endings = tempfile.NamedTemporaryFile(prefix="hpcdist-endings-")  # noqa: SIM115
        click.get_current_context().call_on_close(endings.close)
        command = tuple(supervisor.observed(command, endings.name))
    argv, variables = launch(launcher, ranks, command, cores, root=root, stdin=bool(stdin), survive=survive)
    variables |= for_gpus | torch_variables.for_one_machine(ranks)
    if dry_run:
        click.echo(shlex.join([*(f"{key}={value}" for key, value in variables.items()), *argv]))
        return
    if not stdin:  # mpirun would consume all input, including that of an enclosing shell loop
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    sys.stdout.flush()
    if find_spec("cupy"):  # the program may import it before hpcdist
        from hpcdist.util.caches import cupy_cache

        os.environ.update(cupy_cache(os.environ))
    of_ranks = environment(os.environ, variables | own_memory(launcher), sys.stderr.isatty())
    if launcher.maker == "Open MPI":
        code = foreground.run(argv, of_ranks, reads_terminal=os.isatty(0))
        sys.exit(supervisor.code_of_endings(endings.read()) if endings and not code else code)
    os.execve(argv[0], argv, of_ranks)


def _warn_if_dropin_is_ignored() -> None:
    """Python acts on HPCDIST_DROPIN through a start-up file, which it runs only in a site-packages directory."""
    folders = *site.getsitepackages(), site.getusersitepackages()
    is_installed = any(Path(folder, "hpcdist_dropin.pth").exists() for folder in folders)
    if not is_installed and os.environ.get("HPCDIST_DROPIN", "0") not in ("", "0"):
        click.echo(
            "Warning: HPCDIST_DROPIN has no effect, because hpcdist is not installed in a site-packages directory, "
            "as after pip install --target; start the program with python -m hpcdist.dropin",
            err=True,
        )


def _run_with_restarts(ranks: int, mpirun: str | None, command: Sequence[str], flags: dict[str, Any]) -> int:
    from hpcdist.launch.job import plan
    from hpcdist.launch.restarts import attempts, places

    signals = attempts.Signals()
    job = own_job() if os.environ.get("SLURM_JOB_ID") else None
    settings = settings_from(ranks, job, **flags)
    if job:
        place, cores = plan.for_own_script(job, settings, mpirun)
    else:
        launcher = find(mpirun)
        argv, variables = launch(launcher, ranks, [], len(os.sched_getaffinity(0)), root=os.geteuid() == 0)
        os.environ.update(variables | own_memory(launcher) | os.environ)
        place, cores = places.Place([socket.gethostname()], lambda hosts: argv), 0
    parent = plan.parent("attempt", cores, ["--devices=unchanged"])
    return attempts.restart(settings, place, [*parent, *command], signals)


def _leave_interactive_step() -> None:
    """Detach from a shell that srun has started, so that mpirun can start ranks. Refuse inside a real rank."""
    if is_interactive_step(os.environ):
        for name in variables_of_step(os.environ):
            del os.environ[name]
        os.environ["SLURM_OVERLAP"] = "1"  # the shell's step holds the job's resources
    if rank := rank_variable(os.environ):
        raise click.ClickException(
            f"this is already a rank of a running MPI job ({rank}={os.environ[rank]}); "
            "start `hpcdist run` outside that job, or run the command here without `hpcdist run`"
        )
