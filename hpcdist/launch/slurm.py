"""Ask Slurm how the site launches and preempts jobs, and start helper steps."""

from __future__ import annotations

import os
import re
import subprocess

from hpcdist.util.job_record import TIMEOUT, field, output_of
from hpcdist.util.launcher_variables import parse_environment

# Variables that every launch from a job needs.
STEP_VARIABLES = {
    "SLURM_EXPORT_ENV": "ALL",  # after sbatch --export=NAME=VALUE, a step would get no other variable
    "SLURM_PMIX_FENCE": "ring",  # Open MPI 5 over TCP can crash in MPI_Init with the other fences
}

# The plugins of srun that can start an MPI library, by a pattern in its version text.
PLUGINS = (
    ("CRAY MPICH", ("cray_shasta", "pmi2")),
    ("ParaStation", ("pspmi", "pspmix", "pmi2")),
    ("MPICH|MVAPICH|Intel", ("pmi2", "pspmi", "pmix")),
    ("", ("pmix", "pspmix", "pmi2")),
)

# srun reads these as options. They would give a helper process GPUs, or change its standard streams.
NOT_FOR_HELPERS = re.compile(
    r"SLURM_(LABELIO|STD(IN|OUT|ERR)MODE|GPUS(_PER_\w+)?|\w+_PER_GPU|GPU_BIND|GPU_FREQ|TRES_\w+|GRES\w*)|SRUN_(IN|OUT)PUT|SRUN_ERROR"
)

# Prints nothing unless the job is being preempted. It is shell code, because the host may have no Python.
ASK_PREEMPTION = """{ scontrol --oneliner show job "$SLURM_JOB_ID" | grep "^JobId=$SLURM_JOB_ID .*PreemptTime=[0-9]" &&
    scontrol show config && scontrol show partition "$SLURM_JOB_PARTITION" &&
    echo "QOSMode=$(sacctmgr -nP show qos "${SLURM_JOB_QOS:-}" format=PreemptMode)" || true; } 2>/dev/null"""


def requeues_by_itself(preemption: str) -> bool:
    """Return whether to leave the requeue to Slurm, given the output of `ASK_PREEMPTION`.

    Since 24.05, Slurm requeues a job that exits in its grace time. If the job requeues itself, Slurm does so when it
    has completed. That is still better than the hold that follows MaxBatchRequeue of Slurm's own requeues.
    """
    mode = field(preemption.partition("PartitionName=")[2], "PreemptMode")
    if field(preemption, "PreemptType") == "preempt/qos":
        mode = field(preemption, "QOSMode").replace("cluster", field(preemption, "PreemptMode"))
    is_below_limit = int(field(preemption, "BatchFlag") or 0) + 1 < int(field(preemption, "MaxBatchRequeue") or 0)
    return field(preemption, "SLURM_VERSION") >= "24.05" and "REQUEUE" in mode.upper() and is_below_limit


def plugins_for(library: str) -> list[str]:
    """Return the plugins of this site's srun that may start the MPI library with this version text, the best first."""
    suitable = next(plugins for pattern, plugins in PLUGINS if re.search(pattern, library))
    listed = output_of(["srun", "--mpi=list"]).split()
    return [plugin for plugin in suitable if plugin in listed or "none" not in listed]  # a real list has "none"


def default_plugin() -> str:
    """Return the site's MpiDefault, or "" if it has none or does not say."""
    plugin = field(output_of(["scontrol", "show", "config"]), "MpiDefault")
    return "" if plugin in ("none", "(null)") else plugin


def on_each(count: int, *options: str) -> list[str]:
    """Return the srun command for one process on each of `count` nodes, which leaves the ranks their resources."""
    unset = [f"--unset={name}" for name in os.environ if NOT_FOR_HELPERS.fullmatch(name)]
    shape = f"--nodes={count}", f"--ntasks={count}", "--ntasks-per-node=1"
    return ["env", *unset, "srun", "--overlap", *options, *shape, "--mpi=none", "--export=ALL", "--cpu-bind=none"]


def environment_of_step() -> dict[str, str]:
    """Return the variables that a step of one task gets, or none if it does not run."""
    return parse_environment(output_of([*on_each(1), "env", "-0"]))


def nodes_answer(count: int, *options: str) -> bool:
    """Return whether a trivial step runs on `count` nodes of this job."""
    command = ["timeout", str(TIMEOUT), *on_each(count, *options, "--gres=none"), "true"]
    return subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode == 0
