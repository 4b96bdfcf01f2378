#!/bin/bash
# Run your own program on all ranks of one allocation.
#
#     sbatch program.sbatch python my_training.py [ARGUMENTS]
#
# For scripts that use torch.distributed, see torch.sbatch. For GPUs and requeues, see job.sbatch.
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
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"

job=(--only-launch --devices unchanged -- "$@")
! command -v hpcdist >/dev/null || exec hpcdist job "${job[@]}"

# hpcdist is only in a container.
read -ra launch <<<"${LAUNCH:?hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL; or end LAUNCH with the command of a container}"
plan=$(env -0 | SLURM_EXPORT_ENV=ALL "${launch[@]}" hpcdist job --role plan "${job[@]}" | sed -n 's/^[ 0-9:]*hpcdist-host: //p')
eval "${plan:?}"
