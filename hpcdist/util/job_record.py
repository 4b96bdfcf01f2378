"""Read Slurm's record of this job. Its environment also has the request of any job that it was submitted from."""

from __future__ import annotations

import logging
import os
import re
import subprocess
from collections.abc import Sequence

from hpcdist.util import hostlist
from hpcdist.util.launcher_variables import (
    BatchJob,
    Environment,
    batch_job,
    gpu_count,
    gpus_in,
    inherited_variables,
    started,
)

logger = logging.getLogger(__name__)

# The variables of a job's request without SLURM_, and what `scontrol --details show job` has if the request is its own.
OF_A_REQUEST = {
    "NTASKS_PER_NODE": r"NtasksPerN:B:S:C=[1-9]",
    "NTASKS_PER_SOCKET": r"NtasksPerN:B:S:C=[^:]+:[^:]+:\d",
    "NTASKS_PER_CORE": r"NtasksPerN:B:S:C=\S+:\d+\s",
    "NTASKS_PER_GPU NTASKS_PER_TRES": "NtasksPerTRES=",
    "THREADS_PER_CORE": r"ReqB:S:C:T=\S+:\d+\s",
    "CPUS_PER_GPU": "CpusPerTres=",
    "GPUS": r"TresPerJob=\S*gpu",
    "GPUS_PER_NODE": r"TresPerNode=\S*gpu",
    "GPUS_PER_SOCKET": r"TresPerSocket=\S*gpu",
    "GPUS_PER_TASK": r"TresPerTask=\S*gpu",
    "GPUS_ON_NODE JOB_GPUS": r"(GRES|TresPer\w+)=\S*gpu",
    "TRES_PER_TASK": "TresPerTask=",
    "MEM_PER_CPU": "MinMemoryCPU=",
    "MEM_PER_NODE": "MinMemoryNode=[1-9]",
    "MEM_PER_GPU": "MemPerTres=",
    "ARRAY_JOB_ID ARRAY_TASK_ID": "ArrayJobId=",
    "RESTART_COUNT": "Restarts=[1-9]",
}
TIMEOUT = 60  # seconds


def output_of(command: Sequence[str]) -> str:
    """Return both outputs of a query that only guides a choice, or "" if there is no answer."""
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return os.fsdecode(done.stdout + done.stderr)


def field(text: str, name: str) -> str:
    """Return the first value of a field in the output of scontrol, or ""."""
    match = re.search(rf"(?<!\S){name}(?:=| += )(\S*)", text)
    return match[1] if match else ""


def record_of(job: str) -> str:
    """Return the details of a job, or "" without an answer. The ID of an array's last task gives all of its tasks."""
    records = re.split(r"^(?=JobId=)", output_of(["scontrol", "--details", "show", "job", job]), flags=re.MULTILINE)
    return next((record for record in records if field(record, "JobId") == job), "")


def own_job() -> BatchJob | None:
    """Return this job or None, and remove the variables of other jobs and of an interactive step from `os.environ`."""
    if is_in_step := started(os.environ):
        os.environ["SLURM_OVERLAP"] = "1"  # a shell's step holds the job's resources
    for name in inherited_variables(os.environ):
        del os.environ[name]
    if not (number := os.environ.get("SLURM_JOB_ID")):
        return batch_job(os.environ)
    if not (record := record_of(number)):
        logger.warning("note: scontrol does not answer, so the request is read from the job's variables")
        return batch_job(os.environ)
    if foreign := foreign_request(os.environ, record, output_of(["scontrol", "--json", "show", "job", number])):
        ignored = " ".join(f"{name}={os.environ.pop(name)}" for name in foreign)
        logger.warning("note: ignoring %s, which this job has not asked for", ignored)
    job = batch_job(os.environ)
    assert job
    if is_in_step:
        job = _beyond_step(job, record)
    gres = re.fullmatch(r"gres[:/](gpu[^,]*)", field(record, "TresPerNode"))
    may_requeue = "0" not in (field(record, "Requeue"), field(record, "BatchFlag"))
    return job._replace(gpus_of_nodes=_gpus_of_nodes(record), gres=gres[1] if gres else "", may_requeue=may_requeue)


def _beyond_step(job: BatchJob, record: str) -> BatchJob:
    """Return the job with its own counts, where an interactive step has put smaller ones into the variables."""

    def count(name: str) -> int:
        digits = re.match(r"\d+", field(record, name))
        return int(digits[0]) if digits else 0

    return job._replace(
        tasks=count("NumTasks") if job.tasks and job.slots else job.tasks,
        tasks_per_node=count("NtasksPerN:B:S:C"),
        cpus_per_task=count("CPUs/Task") if job.cpus_per_task else 0,
        gpus_per_node=job.gpus_per_node or gpu_count(gpus_in(field(record, "TresPerNode"))),
    )


def _gpus_of_nodes(record: str) -> tuple[int, ...]:
    gpus: list[int] = []
    for hosts, resources in re.findall(r"^\s*Nodes=(\S+) .*GRES=(\S*)", record, re.MULTILINE):
        gpus += [gpu_count(gpus_in(resources))] * len(hostlist.expand(hosts))
    return tuple(gpus)


def foreign_request(environment: Environment, record: str, as_json: str) -> list[str]:
    """Return the variables that ask for something else than this job, as those of the submitting job do.

    Args:
        environment: The variables of the job's script.
        record: The output of `scontrol --details show job`.
        as_json: That of `scontrol --json show job`. Only this tells a default from a request, and it needs Slurm 23.02.
    """
    names = [name for names, sign in OF_A_REQUEST.items() if not re.search(sign, record) for name in names.split()]
    per_node = gpus_in(field(record, "TresPerNode"))  # it has both --gpus-per-node and --gres
    given = gpu_count(environment.get("SLURM_GPUS_PER_NODE", ""))
    held = min(_gpus_of_nodes(record), default=given)
    is_cancelled = given == 0 < gpu_count(per_node)  # in favour of --gres; srun would give its steps no GPU
    if given not in map(gpu_count, [per_node, *per_node.split(",")]) or given > held or is_cancelled:
        names.append("GPUS_PER_NODE")
    if "per_task" in environment.get("SLURM_TRES_BIND", "") and "TresBind=" not in record:
        names.append("TRES_BIND")
    has_flags = '"flags"' in as_json
    # A script that empties SLURM_TASKS_PER_NODE has set SLURM_NTASKS itself.
    may_inherit_tasks = "NTASKS_PER_NODE" in names and environment.get("SLURM_TASKS_PER_NODE")
    if may_inherit_tasks and has_flags and "EXACT_TASK_COUNT_REQUESTED" not in as_json:
        names += ["NTASKS", "NPROCS"]
    lacks_cpus = "EXACT_CPU_COUNT_REQUESTED" not in as_json if has_flags else "CPUS_PER_GPU" not in names
    if lacks_cpus and environment.get("SLURM_CPUS_PER_TASK") == "1":  # Slurm has replaced the inherited value
        names.append("CPUS_PER_TASK")
    return sorted({f"SLURM_{name}" for name in names} & environment.keys())
