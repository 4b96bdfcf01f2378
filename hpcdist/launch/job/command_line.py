"""Turn hosts and a shape into a launcher's command line. Versions of Slurm differ in what srun takes from variables."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from hpcdist.launch.job.shape import Shape, gpus_of, threads_per_core
from hpcdist.util import hostlist
from hpcdist.util.launcher_variables import BatchJob, gpu_count

LAUNCHER = re.compile(r"srun|mpirun(\.\w+)?|mpiexec(\.\w+)?")
SETS_RANKS = re.compile(r"-n\d*|--?np|--?ppn(=.*)?|--ntasks\S*|--?npernode|.*ppr:.*")
SETS_CORES = re.compile(r"-c\d*|--(cpus-per|tres-per-task|whole).*")
SETS_GPUS = re.compile(r"-G\d*|--(gpus|gres(?!-)|tres-per-task).*|SLURM_(STEP_)?GRES")
SETS_MAPPING = re.compile(r"--?(map-by|rankfile).*")
SETS_BINDING = re.compile(r"--?(bind-to|cpu-set|cpu-list).*|\w*(binding|mapping)_policy")
GPUS_OF_TASKS = re.compile(r"SLURM_(GPUS|(GPUS|TRES)_(PER_TASK|BIND)|NTASKS_PER_GPU)")


def has(launcher: Sequence[str], setting: re.Pattern[str]) -> bool:
    """Return whether the user has made a setting, as an option of `launcher` or as a variable."""
    return any(map(setting.fullmatch, [*launcher, *os.environ]))


def command_line(
    launcher: Sequence[str], job: BatchJob, shape: Shape, is_open_mpi: bool, hosts: Sequence[str] = ()
) -> list[str]:
    """Return `launcher` with the options for `shape`, which precede its own options and any container's command.

    `hosts` get `shape.per_node` ranks each, in a step that overlaps others: Slurm counts a step with a dead host as
    running. Without them, the job's first nodes are used, and a launcher for all nodes may set its own ranks.
    """
    if hosts:
        shape = shape._replace(counts=(shape.per_node,) * len(hosts))
    is_partial = bool(hosts) or len(shape.counts) < job.nodes
    end = next((at for at, word in enumerate(launcher, 1) if LAUNCHER.fullmatch(Path(word).name)), 0)
    if not (end or hosts) or (has(launcher, SETS_RANKS) and not is_partial):
        cores = [f"SRUN_CPUS_PER_TASK={job.cpus_per_task}"] if job.cpus_per_task else []  # for Slurm 22.05 and 23.02
        return _with_variables(cores, [*launcher, "-n", str(sum(shape.counts))] if is_partial else launcher)
    end = end or len(launcher)
    if Path(launcher[end - 1]).name == "srun":
        variables = ["--unset=SLURM_NTASKS_PER_GPU"] if job.tasks_per_gpu else []  # it excludes the other options
        options = _srun_options(launcher, job, shape, hosts)
        options += [] if has(launcher, SETS_GPUS) else _gpu_options(job, shape, is_partial)
    else:
        variables = _daemon_variables(job, shape, hosts, is_open_mpi)
        options = _open_mpi_options(launcher, job, shape, hosts) if is_open_mpi else _hydra_options(job, shape, hosts)
    return _with_variables(variables, [*launcher[:end], *options, *launcher[end:]])


def _daemon_variables(job: BatchJob, shape: Shape, hosts: Sequence[str], is_open_mpi: bool) -> list[str]:
    """Return the arguments of env for the srun with which an mpirun starts one daemon on each host."""
    variables = []
    if job.gpus or job.gpus_per_task or job.tasks_per_gpu:
        variables += [f"--unset={name}" for name in os.environ if GPUS_OF_TASKS.fullmatch(name)]
        variables.append(f"SLURM_GPUS_PER_NODE={min(gpus_of(job))}")
    if hosts and not is_open_mpi:  # Open MPI would then give srun only their number, not their names
        variables += [f"SLURM_{name}={','.join(hosts)}" for name in ("NODELIST", "JOB_NODELIST")]
        variables += [f"SLURM_{name}={len(hosts)}" for name in ("NNODES", "JOB_NUM_NODES")]
        variables.append(f"SLURM_TASKS_PER_NODE={shape.per_node}(x{len(hosts)})")
    return [*variables, "SLURM_OVERLAP=1"] if hosts else variables


def _with_variables(variables: Sequence[str], argv: Sequence[str]) -> list[str]:
    return ["env", *variables, *argv] if variables else [*argv]


def _host_of_each_rank(job: BatchJob, shape: Shape) -> str:
    hosts = hostlist.expand(job.node_list)
    return ",".join(host for host, count in zip(hosts, shape.counts, strict=False) for _ in range(count))


def _gpu_options(job: BatchJob, shape: Shape, is_partial: bool) -> list[str]:
    """Return the job's request for GPUs as srun's options, with a total reduced to the share of the step's hosts."""
    kind = job.gpus.rstrip("0123456789")  # up to the count of the last type
    total = max(gpu_count(job.gpus), sum(map(min, gpus_of(job), shape.counts)))  # an exclusive job may hold more
    options = {"gpus": job.gpus and f"{kind}{total - gpu_count(kind)}", "gpus-per-task": job.gpus_per_task}
    if job.gres:
        per_node = os.environ.get("SLURM_GPUS_PER_NODE")  # srun reads it, and a second request would replace it
        options |= {"gpus-per-node": per_node} if per_node else {"gres": job.gres}
    if job.gpus and is_partial:
        each = gpu_count(job.gpus_per_task) * shape.per_node or min(gpus_of(job))
        options |= {"gpus": f"{kind}{each * len(shape.counts)}", "gpus-per-node": f"{kind}{each}", "gres": ""}
    if job.tasks_per_gpu and not {"SLURM_GPU_BIND", "SLURM_TRES_BIND"} & os.environ.keys():
        options["gpu-bind"] = f"single:{job.tasks_per_gpu}"
    return [f"--{name}={value}" for name, value in options.items() if value]


def _srun_options(launcher: Sequence[str], job: BatchJob, shape: Shape, hosts: Sequence[str]) -> list[str]:
    options = ["--overlap", f"--nodelist={hostlist.compress(hosts)}", "--input=none"] if hosts else []
    options += ["-K"] if hosts and "-K" not in launcher else []
    # With too few cores, srun follows the nodes' cores despite --ntasks-per-node.
    is_misled = shape.is_overcommitted and len(set(job.cpus)) > 1 and not hosts
    if shape.is_placed and (is_misled or not shape.per_node):
        options += ["--distribution=arbitrary", f"--nodelist={_host_of_each_rank(job, shape)}"]
    else:
        options.append(f"--nodes={len(shape.counts)}")
        options += [f"--ntasks-per-node={shape.per_node}"] if shape.per_node else []
    options.append(f"--ntasks={sum(shape.counts)}")
    options += [] if has(launcher, SETS_CORES) else [f"--cpus-per-task={shape.cores}"]
    if "SLURM_MEM_PER_CPU" in os.environ and not has(launcher, re.compile("--mem(?!-bind).*")):
        options.append("--mem=0")  # all of the job's, also if the ranks leave cores idle
    return [*options, "--overcommit"] if shape.is_overcommitted else options


def _open_mpi_options(launcher: Sequence[str], job: BatchJob, shape: Shape, hosts: Sequence[str]) -> list[str]:
    options = ["-n", str(sum(shape.counts))]
    mapping = f"ppr:{shape.per_node}:node" if shape.per_node else ""
    if hosts:
        options += ["--host", ",".join(f"{host}:{shape.per_node}" for host in hosts)]
    elif shape.is_placed and not shape.per_node:
        options += ["--host", _host_of_each_rank(job, shape)]
        mapping = "seq"
    if has(launcher, SETS_MAPPING) or (has(launcher, SETS_BINDING) and shape.counts == job.slots):
        return options
    # By default, a rank may get one core. Binding it to more needs nodes that confine the job to its own cores.
    is_confined = job.this_node and set(job.cpus) == {len(os.sched_getaffinity(0))}
    cores = shape.cores // threads_per_core() if is_confined and shape.per_node and not shape.is_overcommitted else 0
    if (cores or shape.cores > 1) and not has(launcher, SETS_BINDING):
        mapping += f":PE={cores}" if cores else ""
        options += ["--bind-to", "core" if cores else "none"]
    return [*options, "--map-by", mapping, "--oversubscribe"] if mapping else options


def _hydra_options(job: BatchJob, shape: Shape, hosts: Sequence[str]) -> list[str]:
    options = ["-n", str(sum(shape.counts))]
    if hosts or (shape.is_placed and not shape.per_node):
        options += ["-hosts", ",".join(hosts) or _host_of_each_rank(job, shape)]
    return [*options, "-ppn", str(shape.per_node)] if shape.per_node else options
