"""Read what launchers and batch systems say about this process and its job.

Launchers can be nested, as when mpirun runs inside a Slurm step. Each table therefore lists the innermost one first.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

Environment = Mapping[str, str]

# Only MPI ranks have these. SLURM_PROCID is left out because a batch script has it too.
RANK_VARIABLES = ("OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", "PALS_RANKID", "MPI_LOCALRANKID")
RANK_IN_SHELL = "${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-$PMIX_RANK}}"
LOCAL_RANK = (
    "OMPI_COMM_WORLD_LOCAL_RANK",  # Open MPI
    "MPI_LOCALRANKID",  # MPICH, Intel MPI
    "MVP_COMM_WORLD_LOCAL_RANK",  # MVAPICH
    "MV2_COMM_WORLD_LOCAL_RANK",  # MVAPICH2
    "PALS_LOCAL_RANKID",  # HPE's PALS
    "PMI_LOCAL_RANK",  # Cray PMI
    "FLUX_TASK_LOCAL_ID",
    "SLURM_LOCALID",
)
JOB_VARIABLES = ("SLURM_JOB_NODELIST", "SLURM_NODELIST")
SUPERVISOR_PIPE = "HPCDIST_STAND_IN"  # set by `hpcdist.launch.supervisor`, which as a script cannot import this name

# For each launcher: the variable with its process count, its name, and the advice if every process has world size 1.
LAUNCHERS = (
    ("OMPI_COMM_WORLD_SIZE", "Open MPI's mpirun", "start it with the mpirun (or mpiexec) of the MPI in use"),
    ("PMI_SIZE", "a PMI launcher (mpiexec, or srun --mpi=pmi2)", "start it with the mpirun of the MPI in use, or "
     "with srun --mpi=pmix if that MPI is Open MPI"),
    ("SLURM_STEP_NUM_TASKS", "srun", "use srun --mpi=pmix for Open MPI, srun --mpi=pmi2 for MPICH and Intel MPI "
     "(srun --mpi=list shows what this Slurm has), or mpirun inside the job script"),
)  # fmt: skip

# The variables of torchrun, and what Open MPI, Hydra, PALS and srun call them.
TORCH_NAMES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
TORCH_SOURCES = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    ("PMI_RANK", "PMI_SIZE", "PMI_LOCAL_RANK", "PMI_LOCAL_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", "SLURM_NTASKS_PER_NODE"),
)

# A child process that inherited variables with these prefixes would try to join its parent's job as a rank.
OF_LAUNCHERS = ("OMPI_", "PMIX_", "PMI_", "PRTE_", "HYDRA_", "HYDI_", "MPI_LOCAL", "SLURM_", "PALS_", "FLUX_")
OF_TRANSPORTS = (
    "OMPI_MCA_pml",
    "OMPI_MCA_btl",
    "OMPI_MCA_mtl",
    "OMPI_MCA_opal",
    "OMPI_MCA_accelerator",
    "OMPI_MCA_smsc",
    "OMPI_MCA_coll",
)
OF_A_STEP = re.compile(
    r"PMIX_(?!MCA_)\w+|SLURM_(STEP_?(?!GRES|_GRES)\w+|CPU_BIND_\w+|PMIX_MAPPING_SERV|PTY_\w+)|HPCDIST_(AGENT|ATTEMPT)"
    r"|(PMI|PALS)_(FD|\w*ID|\w*RANK|(LOCAL_|UNIVERSE_)?SIZE|(CONTROL_)?PORT|SHARED_SECRET|SPAWNED|APINFO|SPOOL_DIR)"
)
# Users set these too, but srun gives them such values.
VALUES_OF_A_STEP = {"SLURM_CPU_BIND": r"(quiet|verbose)(,mask_cpu:.*)?", "SLURM_DISTRIBUTION": "cyclic|arbitrary"}


# --- this process ---


class Started(NamedTuple):
    """The launcher that started this process, its process count, and advice in case it belongs to another MPI."""

    launcher: str
    processes: int
    variable: str
    advice: str


def started(environment: Environment) -> Started | None:
    """Identify the innermost launcher (mpirun, mpiexec or srun) that started this process, or return None."""
    for variable, launcher, advice in LAUNCHERS:
        count = environment.get(variable, "")
        if count.isdigit():
            return Started(launcher, int(count), variable, advice)
    return None


def started_by_torchrun(environment: Environment) -> Started | None:
    """Describe the launch if torchrun started this process. MPI cannot connect such processes."""
    count = environment.get("WORLD_SIZE", "")
    if "TORCHELASTIC_RUN_ID" not in environment or not count.isdigit():
        return None
    advice = f"start it with `hpcdist run -n {count}`, mpirun or srun, or pass MPI.COMM_SELF where one rank works alone"
    return Started("torchrun", int(count), "WORLD_SIZE", advice)


def rank_variable(environment: Environment) -> str | None:
    """Return the name of the variable that makes this process an MPI rank, or None."""
    return next((name for name in RANK_VARIABLES if name in environment), None)


def world_rank(environment: Environment) -> int:
    """Return the number that the launcher has given this process, or 0 without a launcher.

    Unlike the MPI rank, it is unique even if a mismatched launcher gives each process its own MPI world.
    """
    # Hydra's ranks inherit PMIX_RANK from the Slurm step that starts its daemons.
    names = "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK", "PALS_RANKID", "FLUX_TASK_RANK", "SLURM_PROCID"
    return next((int(environment[name]) for name in names if environment.get(name, "").isdecimal()), 0)


def local_rank(environment: Environment) -> int:
    """Return this process's rank within its node, or 0 without a launcher.

    Raises:
        RuntimeError: If the variable is not a non-negative integer.
    """
    variable = next((name for name in LOCAL_RANK if name in environment), None)
    if variable is None:
        return 0
    if not environment[variable].isdecimal():
        raise RuntimeError(
            f"cannot select a GPU: {variable} must be a non-negative integer, got {environment[variable]!r}"
        )
    return int(environment[variable])


def local_size(environment: Environment) -> int:
    """Return the number of ranks on this process's node, or 0 if the launcher does not say."""
    for name in ("OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PALS_LOCAL_SIZE"):
        if name in environment:
            return int(environment[name])
    counts = _counts(environment.get("SLURM_STEP_TASKS_PER_NODE", ""))
    return next(iter(counts[int(environment.get("SLURM_NODEID", 0)) :]), 0)


def from_launcher(environment: Environment) -> dict[str, str]:
    """Return torchrun's variables for this rank, translated from those of the launcher that started it, if any."""
    for source in TORCH_SOURCES:
        if all(name in environment for name in source[:3]):
            return {name: environment[key] for name, key in zip(TORCH_NAMES, source, strict=True) if key in environment}
    return {}


def has_only_pmix(environment: Environment) -> bool:
    """Return whether the launcher offers this process PMIx, and no older interface."""
    return "PMIX_RANK" in environment and "PMI_RANK" not in environment


def is_interactive_step(environment: Environment) -> bool:
    """Return whether this process runs in a shell that srun has started: a step of one task, or one with a terminal."""
    is_under_mpirun = "OMPI_COMM_WORLD_RANK" in environment or "MPI_LOCALRANKID" in environment
    is_shell = environment.get("SLURM_STEP_NUM_TASKS") == "1" or "SLURM_PTY_PORT" in environment
    return is_shell and not is_under_mpirun and world_rank(environment) == 0


def is_shell_without_pmi(environment: Environment) -> bool:
    """Return whether this is an interactive step that offers MPI no way to start."""
    return is_interactive_step(environment) and rank_variable(environment) is None


def variables_of_step(environment: Environment) -> list[str]:
    """Return the names of the variables that tie a process to its Slurm step. New ranks must not inherit them."""
    if not (started(environment) or rank_variable(environment)):
        return []
    by_value = [name for name, value in VALUES_OF_A_STEP.items() if re.fullmatch(value, environment.get(name, ""))]
    return [*filter(OF_A_STEP.fullmatch, environment), *by_value]


def singleton_environment(environment: Environment) -> dict[str, str]:
    """Return `environment` without launcher variables, so that a child runs as one rank with the same transports."""
    return {
        name: value
        for name, value in environment.items()
        if name.startswith(OF_TRANSPORTS) or not name.startswith(OF_LAUNCHERS)
    }


def switches_above(environment: Environment) -> str:
    """Return the switches or blocks above this node in Slurm's address, or "" without a topology."""
    levels = environment.get("SLURM_TOPOLOGY_ADDR_PATTERN", "").split(".")
    address = environment.get("SLURM_TOPOLOGY_ADDR", "").split(".")
    return ".".join(address[: len(levels) - 1 if levels[0] else -1])  # a node's name may have dots too


# --- the job ---


def slurm_job_id(environment: Environment) -> str:
    """Return the number of the Slurm job, or "" outside of one."""
    return environment.get("SLURM_JOB_ID", "")


def launch_of(environment: Environment) -> str:
    """Return a text that all ranks of one launch share. Other launches mostly have another, but need not."""
    names = ["SLURM_JOB_ID", "SLURM_RESTART_COUNT", "MASTER_PORT"]
    if "TORCHELASTIC_RUN_ID" in environment:
        names = ["TORCHELASTIC_RUN_ID", "MASTER_PORT"]
    elif "PMIX_NAMESPACE" in environment:
        names = ["PMIX_NAMESPACE"]
    elif "PMI_RANK" in environment and "MPI_LOCALRANKID" not in environment:  # under Hydra, only some ranks have a step
        names.append("SLURM_STEP_ID")
    return " ".join(environment.get(name, "") for name in names)


def job_of(environment: Environment) -> str:
    """Return the Slurm job ID, or "none" outside Slurm. An array task gets its unambiguous form, such as "12_3"."""
    if "SLURM_ARRAY_JOB_ID" in environment:
        return f"{environment['SLURM_ARRAY_JOB_ID']}_{environment['SLURM_ARRAY_TASK_ID']}"
    return slurm_job_id(environment) or "none"


class BatchJob(NamedTuple):
    """A job of Slurm or PBS. A count is 0 if the user has not asked for it.

    Attributes:
        id: The ID for commands such as `scontrol requeue`.
        is_slurm: Whether the batch system is Slurm.
        node_list: The nodes, as Slurm abbreviates them.
        nodes: Their number.
        this_node: The batch system's name for the node of the script, or "" on a login node.
        start: 1 for the job's first start, and one more for each requeue.
        cpus: The CPUs of each node, if they are known.
        gpus: The request of `--gpus`, such as "6" or "a100:6", or "". `gpus_per_task` has the same form.
        gpus_per_node: The GPUs of each node, or of the first if `gpus` is set.
        has_gpu_request: Whether the variables show how many GPUs the user has asked for. With `--gres` they do not.
        mpi_plugin: The plugin that the environment makes srun's default, or "".
        cpu_bind: Likewise, the binding.
        slots: The tasks that Slurm would put on each node.
        has_hint: Whether it has `--hint` or `--threads-per-core`, with which sbatch sets the number of tasks itself.
        gres: The request for each node, such as "gpu:4", if scontrol shows one for nothing but GPUs.
        gpus_of_nodes: The GPUs that it holds on each node, if scontrol shows them.
    """

    id: str
    is_slurm: bool
    node_list: str
    nodes: int
    this_node: str = ""
    start: int = 1
    tasks: int = 0
    tasks_per_node: int = 0
    tasks_per_gpu: int = 0
    cpus: tuple[int, ...] = ()
    cpus_per_task: int = 0
    cpus_per_gpu: int = 0
    gpus: str = ""
    gpus_per_node: int = 0
    gpus_per_task: str = ""
    has_gpu_request: bool = False
    mpi_plugin: str = ""
    cpu_bind: str = ""
    slots: tuple[int, ...] = ()
    has_hint: bool = False
    may_requeue: bool = False
    gres: str = ""
    gpus_of_nodes: tuple[int, ...] = ()

    @property
    def has_gpus(self) -> bool:
        """Whether GPUs are allocated."""
        return bool(gpu_count(self.gpus) or self.gpus_per_node or gpu_count(self.gpus_per_task))


def batch_job(environment: Environment) -> BatchJob | None:
    """Return the job that this process runs in, or None."""
    if slurm_job_id(environment):
        return _slurm_job(environment)
    if "PBS_JOBID" in environment and "PBS_NODEFILE" in environment:
        return _pbs_job(environment)
    return None


def _pbs_job(environment: Environment) -> BatchJob:
    slots = Path(environment["PBS_NODEFILE"]).read_text(encoding="utf-8").split()
    hosts = [*dict.fromkeys(slots)]
    gpus = environment.get("CUDA_VISIBLE_DEVICES", "")
    return BatchJob(
        id=environment["PBS_JOBID"].partition(".")[0],
        is_slurm=False,
        node_list=",".join(hosts),
        nodes=max(1, len(hosts)),
        tasks=len(slots) if len(slots) > len(hosts) else 0,  # without mpiprocs, each node is listed once
        cpus=_counts(environment.get("NCPUS", "")) * len(hosts),
        gpus_per_node=gpus.count(",") + 1 if gpus not in ("", "-1", "NoDevFiles") else 0,
        has_gpu_request=True,
    )


def is_later_task(environment: Environment) -> bool:
    """Return whether this is a task of a Slurm step other than its first. A batch script is always task 0."""
    return environment.get("SLURM_PROCID", "0") != "0"


def inherited_variables(environment: Environment) -> list[str]:
    """Return the variables of the rank, step or job from which this job was submitted, which do not describe it."""
    names = {*variables_of_step(environment), *RANK_VARIABLES, *LOCAL_RANK, *TORCH_SOURCES[0], *TORCH_SOURCES[1]}
    # Slurm always sets the tasks per node, but their total only on request.
    tasks = sum(_counts(environment.get("SLURM_TASKS_PER_NODE", "")))
    if tasks and environment.get("SLURM_NTASKS", str(tasks)) != str(tasks):
        names |= {"SLURM_NTASKS", "SLURM_NPROCS"}
    return [name for name in names if name in environment]


def _slurm_job(environment: Environment) -> BatchJob:
    def text(name: str) -> str:
        return environment.get(f"SLURM_{name}", "")

    def count(name: str) -> int:
        return next(iter(_counts(text(name))), 0)

    gpus_per_task = text("GPUS_PER_TASK") or gpus_in(text("TRES_PER_TASK"))
    return BatchJob(
        id=job_of(environment),
        is_slurm=True,
        node_list=text("JOB_NODELIST") or text("NODELIST"),
        nodes=count("JOB_NUM_NODES") or 1,
        this_node=environment.get("SLURMD_NODENAME", ""),
        start=count("RESTART_COUNT") + 1,
        tasks=count("NTASKS"),
        tasks_per_node=count("NTASKS_PER_NODE"),
        tasks_per_gpu=count("NTASKS_PER_GPU"),
        cpus=_counts(text("JOB_CPUS_PER_NODE")),
        cpus_per_task=count("CPUS_PER_TASK"),
        cpus_per_gpu=count("CPUS_PER_GPU"),
        gpus=text("GPUS"),
        # SLURM_GPUS_ON_NODE exists since Slurm 21.08.
        gpus_per_node=gpu_count(text("GPUS_PER_NODE")) or count("GPUS_ON_NODE") or len(_counts(text("JOB_GPUS"))),
        gpus_per_task=gpus_per_task,
        has_gpu_request=bool(gpus_per_task) or any(map(text, ("GPUS", "GPUS_PER_NODE", "NTASKS_PER_GPU"))),
        slots=_counts(text("TASKS_PER_NODE")),
        has_hint=bool(text("HINT") or text("THREADS_PER_CORE")),
        may_requeue=True,
        mpi_plugin=text("MPI_TYPE"),
        cpu_bind=text("CPU_BIND"),
    )


def gpus_of_step(environment: Environment) -> int | None:
    """Return the number of GPUs that a Slurm step has on this node, or None if srun has not started this process."""
    if "SLURM_STEP_NUM_TASKS" not in environment:
        return None
    return len(_counts(environment.get("SLURM_STEP_GPUS", "")))


def parse_environment(output: str) -> dict[str, str]:
    """Return the variables in the output of `env -0`."""
    return dict(entry.partition("=")[::2] for entry in output.split("\0") if entry)


def gpus_in(resources: str) -> str:
    """Return the request for GPUs in one of Slurm's lists: "cpu=2,gres/gpu:a100=1" gives "a100:1"."""
    return ",".join(re.findall(r"\bgpu[:=]([^(,]+)", resources)).replace("=", ":")


def gpu_count(request: str) -> int:
    """Return the number of GPUs in a request such as "4" or "a100:2,v100:1"."""
    return sum(map(int, re.findall(r"(?:^|[:,])(\d+)(?=,|$)", request)))


def _counts(text: str) -> tuple[int, ...]:
    """Expand one of Slurm's lists: "8(x2),4" gives 8, 8, 4."""
    runs = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    return tuple(int(value) for value, times in runs for _ in range(int(times or 1)))
