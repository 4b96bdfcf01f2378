"""The `hpcdist doctor` command: its options, the list of checks, and the text and JSON reports."""

from __future__ import annotations

import os
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hpcdist._version import __version__
from hpcdist.launch.checks import CHECK_TIMEOUT, DEFAULT_TIMEOUT, check_timeout
from hpcdist.tools.doctor.finding import FAIL, Finding, summary
from hpcdist.tools.doctor.start import is_first, start
from hpcdist.util import typed_json
from hpcdist.util.atomic_files import write_text
from hpcdist.util.parameters import Finite
from hpcdist.util.sampling import now

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.tools.doctor.job import Check

STDOUT = "-"


@click.command()
@click.option(
    "--checkpoint-dir",
    type=click.Path(path_type=Path),
    default=Path("."),
    show_default="the working directory",
    help="Checkpoint directory to test for shared access, write permission, atomic renames and file locks.",
)
@click.option("--network/--no-network", default=True, help="Measure latency and bandwidth within and between hosts.")
@click.option(
    "--network-seconds",
    type=Finite(min=1, max=3600),
    default=20.0,
    help="Time limit in seconds for the network measurement. Host pairs not measured by then are skipped.",
)
@click.option(
    "--timeout",
    type=Finite(min=1, max=3600),
    default=lambda: min(check_timeout(), 3600),
    show_default=f"{CHECK_TIMEOUT}, or {DEFAULT_TIMEOUT}",
    help="Abort the job if MPI initialization or a single check takes longer than this many seconds.",
)
@click.option(
    "--json",
    "file",
    metavar="FILE",
    help="Also write the findings to FILE as JSON. Use - to print JSON to stdout instead of the text report.",
)
def doctor(checkpoint_dir: Path, network: bool, network_seconds: float, timeout: float, file: str | None) -> None:
    """Check a job's launcher, MPI, cores, memory, GPUs, storage and network, and suggest fixes.

    Start the command with the same launcher and resources as the real job:

        srun --mpi=pmix hpcdist doctor --checkpoint-dir /scratch/me/run

        hpcdist run -n 4 -- hpcdist doctor

    The exit status is 1 if any check fails, and 0 if there are only warnings. The storage checks write to a temporary
    subdirectory of the checkpoint directory and remove it afterwards. The doctor cannot see disk quotas, or a GPU
    allocator that is selected in code.

    hpcdist needs at least mpi4py 4.0, h5py 3.11, NumPy 1.26, CuPy 13.0 and PyTorch 2.5; PyTorch 2.3 and 2.4 get only a
    warning. Its PyTorch backend needs 2.9.

    The oldest versions have limits. With NumPy 1.26, a host array that offers only DLPack cannot take a result, and pip
    chooses CuPy 13, which needs the site's CUDA module. With CuPy 13.0, training and CUDA tensors cannot use bfloat16.
    With a CPU build of PyTorch 2.5, --shard-optimizer does not overlap its all-gather. With PyTorch 2.9,
    torch.distributed.pipelining fails on the backend, as it does on Gloo.
    """
    comm, problem = start(timeout)  # modules that need MPI are imported lazily, after this call
    first = is_first(os.environ) if problem else comm.rank == 0
    report = DoctorReport(file) if first else None
    exit_if_report_unwritable(comm, report)
    checks = all_checks(checkpoint_dir, network_seconds if network else None)
    if first or not problem:  # if each process is a separate MPI world, only the first one reports
        run(comm, checks, report, timeout, problem)
    # Only the reporting rank exits nonzero: if another rank failed first, the launcher could truncate the report.
    failed = report.close() if report else problem is not None
    sys.exit(int(failed))


def exit_if_report_unwritable(comm: MPI.Intracomm, report: DoctorReport | None) -> None:
    """Exit on all ranks if the --json file cannot be written. The rank that holds `report` exits with status 2.

    Collective over `comm`.
    """
    text = comm.bcast(report.problem_with_file() if report else None)
    if text:
        if report:
            click.echo(f"Error: {text}", err=True)
        sys.exit(2 if report else 0)


def all_checks(checkpoint_dir: Path, network_seconds: float | None) -> list[Check]:
    """Return all doctor checks in the order in which they run. `network_seconds=None` skips the network check."""
    from hpcdist.tools.doctor import cores, gpu, hdf5, launch, library, memory, network, storage
    from hpcdist.tools.doctor.job import Check, skipped_check

    links = (
        skipped_check("network", "--no-network") if network_seconds is None else partial(network.check, network_seconds)
    )
    return [
        Check("launcher", launch.check),
        Check("MPI", library.check, alone=True),
        Check("cores", cores.check),
        Check("memory", memory.check),
        Check("HDF5", hdf5.check, alone=True),
        Check("GPU", gpu.check, more=2 * check_timeout()),
        Check("storage", partial(storage.check, checkpoint_dir.absolute())),
        Check("network", links, more=network_seconds or 0.0),
    ]


def run(
    comm: MPI.Intracomm, checks: list[Check], report: DoctorReport | None, timeout: float, problem: str | None
) -> None:
    """Run the doctor's `checks` and add their results to `report`, which is None on ranks that do not print.

    `problem` is an error message if the launcher gave each process its own MPI world. Collective over `comm`.
    """
    from hpcdist.mpi.world import abort_job
    from hpcdist.tools.doctor import launch
    from hpcdist.tools.doctor.job import CheckWatchdog, Job, run_checks, timeout_finding

    def hung(check: str) -> None:
        if report:
            report.tell(timeout_finding(check, timeout))
            report.close()

    limit = CheckWatchdog(timeout, hung, lambda: abort_job(1))
    with limit.on("launcher"):
        job = Job(comm, limit)
    if report:
        report.open(comm.size, job.names)
    tell = report.tell if report else lambda finding: None
    if problem and report:
        tell(launch.singletons(problem))
        checks = [check for check in checks if check.name != "launcher"]
    run_checks(job, checks, tell, alone=problem is not None)


class DoctorReport:
    """The output of `hpcdist doctor`: prints check results as they arrive, and the summary and JSON at the end."""

    def __init__(self, file: str | None) -> None:
        self.file = file
        self.findings: list[Finding] = []
        self.head: dict[str, Any] = {}

    def problem_with_file(self) -> str | None:
        """Return an error message if the --json file cannot be written, and None otherwise."""
        if self.file in (None, STDOUT):
            return None
        folder = Path(self.file).absolute().parent
        return None if os.access(folder, os.W_OK) else f"--json {self.file}: {folder} is not a writable directory"

    def open(self, ranks: int, hosts: list[str]) -> None:
        """Record the version, start time, command line, rank count and hosts for the JSON header."""
        self.head = {
            "hpcdist": __version__,
            "start_time": now(),
            "command": ["hpcdist", *sys.argv[1:]],
            "ranks": ranks,
            "hosts": hosts,
        }

    def tell(self, finding: Finding) -> None:
        """Record a check result and print it immediately, so that it is visible even if the next check hangs."""
        self.findings.append(finding)
        if self.file != STDOUT:
            click.echo(str(finding))

    def close(self) -> bool:
        """Print the summary, write the JSON output if requested, and return whether any check failed."""
        failed = any(finding.level == FAIL for finding in self.findings)
        found = [asdict(each) for each in self.findings]
        text = typed_json.text({**self.head, "failed": failed, "findings": found})
        if self.file == STDOUT:
            click.echo(text, nl=False)
        else:
            click.echo(summary(self.findings))
        if self.file and self.file != STDOUT:
            write_text(Path(self.file), text)
        return failed
