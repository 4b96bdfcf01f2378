#!/bin/bash
# Run an unmodified torch.distributed script on hpcdist's backend, in place of torchrun and Gloo.
#
#     sbatch torch.sbatch my_training.py [ARGUMENTS]
#
# Each task is one rank and gets RANK, WORLD_SIZE and LOCAL_RANK. Set --cpus-per-task to PyTorch's threads per rank.
# The job exits with the launcher's exit code.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=torch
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
[ "$#" -gt 0 ] || { echo "no script given; usage: sbatch torch.sbatch my_training.py" >&2; exit 2; }

# The ranks meet through MPI. These two are only for scripts that read them.
export MASTER_ADDR=${MASTER_ADDR:-$(hostname)} MASTER_PORT=${MASTER_PORT:-$((20000 + SLURM_JOB_ID % 10000))}

job=(--only-launch --devices unchanged -- python -m hpcdist.dropin "$@")
! command -v hpcdist >/dev/null || exec hpcdist job "${job[@]}"

# hpcdist is only in a container.
read -ra launch <<<"${LAUNCH:?hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL; or end LAUNCH with the command of a container}"
plan=$(env -0 | SLURM_EXPORT_ENV=ALL "${launch[@]}" hpcdist job --role plan "${job[@]}" | sed -n 's/^[ 0-9:]*hpcdist-host: //p')
eval "${plan:?}"
