"""The `hpcdist slow-hosts` command: run the search as concurrent steps of a Slurm job."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import click
import psutil

from hpcdist.launch.job.command_line import command_line
from hpcdist.launch.job.shape import with_counts
from hpcdist.launch.launcher import find, maker
from hpcdist.launch.processes import family, send
from hpcdist.launch.slurm import STEP_VARIABLES
from hpcdist.simulate import slurm_topology, topology_file
from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze import logs
from hpcdist.tools.analyze.hosts.diagnosis import diagnose
from hpcdist.tools.analyze.hosts.report import Comparison
from hpcdist.tools.analyze.hosts.results import FAILED, HUNG, Baseline, Result, Run, compared
from hpcdist.tools.analyze.hosts.search import MIN_HOSTS, ROUNDS, Pair, next_round
from hpcdist.tools.analyze.logs.curve import Curve, Point
from hpcdist.tools.analyze.logs.sweeps import summarized
from hpcdist.util import atomic_files, hostlist
from hpcdist.util.job_record import own_job
from hpcdist.util.launcher_variables import slurm_job_id
from hpcdist.util.parameters import Finite, reported, shell_words
from hpcdist.util.signals import interrupt_on_termination
from hpcdist.util.text_files import TextFileError, printable

SWEEP = "hpcdist sweep --algorithms ring --no-library --min-bytes 16MiB --max-bytes 16MiB --time-limit 1"
GRACE = 5.0  # seconds for a launcher to cancel its step
POLL = 0.02  # seconds
RUN_TIME = "run time of the command, which printed no known table"


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--ranks-per-host", type=click.IntRange(1), default=1, help="Tasks on each host.")
@click.option(
    "--launcher",
    default="",
    show_default=False,
    help="srun or mpirun with options.  [default: the mpirun of mpi4py's library]",
)
@click.option("--timeout", type=Finite(1, 86400), default=120.0, help="Seconds after which a test has hung.")
@click.option("--rounds", type=click.IntRange(3), default=ROUNDS, help="The most rounds to run.")
@click.option(
    "--topology",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The racks: TOML, topology.conf, or the output of `scontrol show topology`.  [default: query Slurm]",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="The folder for the output of each test and report.json.  [default: slow-hosts-JOBID]",
)
@click.option("--heat-map", is_flag=True, help="Also print the rate of each tested pair of hosts.")
@reported()
def slow_hosts(
    command: tuple[str, ...],
    ranks_per_host: int,
    launcher: str,
    timeout: float,
    rounds: int,
    topology: Path | None,
    out: Path | None,
    heat_map: bool,
) -> None:
    """Find the slow, hanging or corrupting hosts, and the slow links and racks, of this Slurm job.

    Runs COMMAND on pairs of hosts, in a few rounds of concurrent tests, and compares the pairs. The default is a ring
    all-reduce with `hpcdist sweep`. The exit code is 0 if the hosts are alike, 1 if there is a fault, and 2 if there is
    no verdict.

        hpcdist slow-hosts --ranks-per-host 8 -- all_reduce_perf -b 1G -e 1G

    A test is bad if it hangs, fails, has wrong values, or reaches less than 75 % of the healthy rate. Output that
    cannot be read is judged by exit code and run time. The report blames a HOST that is bad with two healthy partners,
    a LINK between two healthy hosts, or the UPLINK between two groups. It says UNDECIDED if there are too few results,
    or if a saved log is bad only once, only in place, or only at a smaller size from 16 MiB. The JSON report has the
    "faults" and the hosts to "exclude".

    Uplinks show only if tests overlap, so a test should outlast its start-up. Without a topology, racks are inferred,
    which is dependable only for two racks with consecutive host names. If the batch script's host fails, there is no
    report. The default launcher is mpirun, because concurrent steps of srun --mpi=pmix can hang with Slurm 22.05.

    The search misses a fault that more than three quarters of the hosts share. It does not test every pair, so it can
    miss one bad path through the switches. It reports an uplink as slow even if that is oversubscribed by design. It
    has run only with Open MPI.
    """
    if not (job := hostlist.job_hosts()) or not (allocation := own_job()):
        raise ValueError("slow-hosts runs inside a Slurm job; use sbatch or salloc, or give logs to `hpcdist analyze`")
    if len(job[1]) < MIN_HOSTS:
        raise ValueError(f"a comparison needs at least {MIN_HOSTS} hosts, got {len(job[1])}; raise --nodes")
    try:
        start, is_open_mpi = _launcher(launcher)
        racks = _racks(job[1], topology)
        hosts = [host for rack in racks for host in rack] or job[1]
        folder = out or Path(f"slow-hosts-{slurm_job_id(os.environ)}")
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "report.json").unlink(missing_ok=True)
        shape = with_counts(allocation, [ranks_per_host] * allocation.nodes)
        steps = Steps(
            partial(command_line, start, allocation, shape, is_open_mpi), command or SWEEP.split(), timeout, folder
        )
        with interrupt_on_termination():
            results, baselines = _search(steps, hosts, racks, rounds)
        notes = [] if racks else ["no racks are known, so groups of hosts are inferred from the results"]
        comparison = Comparison(results, baselines, diagnose(hosts, results, racks), notes)
        atomic_files.write_text(folder / "report.json", json.dumps(comparison.figures(), indent=1) + "\n")
    except (OSError, subprocess.SubprocessError, click.ClickException) as error:
        raise ValueError(error) from None  # the exit code 1 is reserved for the verdict
    except KeyboardInterrupt:
        raise ValueError("interrupted before a verdict") from None
    click.echo(comparison.text(heat_map))
    sys.exit(comparison.exit_code)


def _launcher(text: str) -> tuple[list[str], bool]:
    """Return the launcher with its options, and whether it is Open MPI's mpirun."""
    argv = shell_words("--launcher", text)
    if not argv:  # concurrent steps of `srun --mpi=pmix` can hang in MPI_Init on healthy hosts
        argv = [find(None).path]
    if not shutil.which(argv[0]):
        raise ValueError(f"--launcher must be srun or mpirun with options, but {argv[0]} is not in PATH")
    version = subprocess.run([argv[0], "--version"], capture_output=True, text=True, timeout=60, check=False)
    return argv, maker(version.stdout) == "Open MPI"


def _racks(hosts: Sequence[str], file: Path | None) -> list[list[str]]:
    """Return the job's hosts by rack, or an empty list if Slurm has no topology plugin."""
    if file:
        topology = topology_file.load(file)
        numbers = topology.tiers[0].groups if topology.tiers else [0] * len(topology.hosts)
        rack_of = dict(zip(topology.hosts, numbers, strict=True))
    elif not (rack_of := {host: number for number, rack in enumerate(slurm_topology.query()) for host in rack}):
        return []
    if missing := [host for host in hosts if host not in rack_of]:
        source = file or f"`{slurm_topology.COMMAND}`"
        raise ValueError(f"{source} lacks {hostlist.compress(missing)}; give a --topology with all hosts of the job")
    return [*grouped(hosts, rack_of.__getitem__).values()]


def _search(
    steps: Steps, hosts: Sequence[str], racks: Sequence[Sequence[str]], rounds: int
) -> tuple[list[Result], list[Baseline]]:
    runs: list[Run] = []
    results: list[Result] = []
    baselines: list[Baseline] = []
    for number in range(1, rounds + 1):
        if not (pairs := next_round(hosts, results, racks)):
            break
        began = time.monotonic()
        runs += steps.run(pairs, number)
        _check_placement(runs, set(hosts))
        results, baselines = compared(_alike(runs))
        bad = sum(result.is_bad for result in results if result.round == number)
        click.echo(f"round {number}: {bad} of {len(pairs)} tests bad, {time.monotonic() - began:.0f} s", err=True)
    if all(result.share is None for result in results):
        last = Path(runs[0].source).read_text(errors="replace").strip().rpartition("\n")[2]
        advice = "raise --timeout or shorten the test" if runs[0].problem == HUNG else "check the command"
        raise ValueError(f"no test succeeded; {advice}. {runs[0].source} ends with: {printable(last[:200])}")
    return results, baselines


def _check_placement(runs: Sequence[Run], hosts: set[str]) -> None:
    """Refuse a test that reports other hosts of the job than its pair, because it would accuse the wrong ones."""
    for run in runs:
        if others := {name for curve in run.curves for name in curve.host_names if name in hosts} - set(run.hosts):
            raise ValueError(f"{run.source} ran on {hostlist.compress(others)}; choose another --launcher")


def _alike(runs: Sequence[Run]) -> list[Run]:
    """Count a run without a table as failed if other runs have one: a launcher can return 0 after losing a host."""
    if not any(curve.points and curve.variant != RUN_TIME for run in runs for curve in run.curves):
        return list(runs)
    return [
        replace(run, curves=(), problem=run.problem or FAILED) if run.curves[0].variant == RUN_TIME else run
        for run in runs
    ]


@dataclass(frozen=True)
class Steps:
    """Runs `command` on pairs of hosts as steps of the current Slurm job, and keeps their output in `folder`."""

    launcher: Callable[[Pair], list[str]]
    command: Sequence[str]
    timeout: float
    folder: Path

    def run(self, pairs: Sequence[Pair], number: int) -> list[Run]:
        """Test all pairs concurrently, as round `number`. No step outlasts the call."""
        files = {pair: self.folder / f"round{number}-{'+'.join(pair)}.log" for pair in pairs}
        running: dict[Pair, tuple[subprocess.Popen[bytes], float]] = {}
        runs = {}
        try:
            for pair in pairs:
                running[pair] = self._start(pair, files[pair]), time.monotonic()
            give_up = time.monotonic() + self.timeout
            while running and time.monotonic() < give_up:
                time.sleep(POLL)
                for pair, (step, began) in list(running.items()):
                    if step.poll() is not None:
                        runs[pair] = FAILED if step.returncode else "", time.monotonic() - began
                        del running[pair]
        finally:
            _cancel([step for step, _ in running.values()])
        outcomes = (runs.get(pair, (HUNG, self.timeout)) for pair in pairs)
        return [
            Run(pair, _tables(files[pair], seconds), problem, number, str(files[pair]))
            for pair, (problem, seconds) in zip(pairs, outcomes, strict=True)
        ]

    def _start(self, pair: Pair, file: Path) -> subprocess.Popen[bytes]:
        argv = [*self.launcher(pair), *self.command]
        variables = {**os.environ, **STEP_VARIABLES, "MASTER_ADDR": pair[0]}
        with file.open("wb") as output:
            return subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=variables)


def _cancel(steps: Sequence[subprocess.Popen[bytes]]) -> None:
    """End the steps. On SIGTERM a launcher kills its ranks, but it then waits for hosts that do not answer."""
    processes = [process for step in steps for process in family(psutil.Process(step.pid))]
    send(processes, signal.SIGTERM)
    give_up = time.monotonic() + GRACE
    for step in steps:
        with suppress(subprocess.TimeoutExpired):
            step.wait(max(0.0, give_up - time.monotonic()))
    psutil.wait_procs(processes, max(0.0, give_up - time.monotonic()))
    send(processes, signal.SIGKILL)
    for step in steps:
        step.wait(GRACE)


def _tables(file: Path, seconds: float) -> list[Curve]:
    """Return the tables in a test's output, or its run time if it has no measurement."""
    with suppress(TextFileError):
        return summarized(logs.read(file))
    return [Curve("", 0, variant=RUN_TIME, points=[Point(0, seconds)])]
