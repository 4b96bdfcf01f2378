#!/bin/bash
# Run your own program on all ranks of one allocation.
#
#     sbatch program.sbatch python my_training.py [ARGUMENTS]
#
# For scripts that use torch.distributed, see torch.sbatch. For GPUs, see train-gpu.sbatch.
# The job exits with the launcher's exit code.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=program
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --time=01:00:00
#SBATCH --no-requeue
#SBATCH --output=%x-%j.out

set -euo pipefail

# Python environment: HPCDIST_VENV=/path/to/venv, or the one that was active when sbatch was called.
if [ -n "${HPCDIST_VENV:-}" ]; then
    # shellcheck source=/dev/null
    source "$HPCDIST_VENV/bin/activate"
fi
if ! command -v hpcdist >/dev/null; then
    echo "hpcdist is not in PATH: activate its environment before sbatch, or set HPCDIST_VENV" >&2
    exit 1
fi
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-${SLURM_CPUS_PER_TASK:-1}}
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1} # srun does not inherit --cpus-per-task from sbatch
export SLURM_EXPORT_ENV=ALL # after sbatch --export=NAME=VALUE, srun would pass on no other variable

# Open MPI 5 over TCP can crash in MPI_Init unless PMIx uses a ring fence. Launches without PMIx ignore this.
export SLURM_PMIX_FENCE=${SLURM_PMIX_FENCE:-ring}

# Launcher; override it with LAUNCH. -K terminates the step as soon as one rank fails.
read -ra launch <<<"${LAUNCH:-srun -K --mpi=pmix}"
if [ "$#" -eq 0 ]; then
    echo "no program given; usage: sbatch program.sbatch python my_training.py" >&2
    exit 2
fi
echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} $*"
exec "${launch[@]}" "$@"
