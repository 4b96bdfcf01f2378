#!/bin/bash
# Run training, or your own program, with one rank per GPU, bound to cores and optionally to the nearest NIC.
#
#     sbatch train-gpu.sbatch [OPTIONS OF hpcdist train]
#     PROGRAM="python my_training.py" sbatch train-gpu.sbatch [ARGUMENTS]
#
# `hpcdist doctor` runs first on all ranks. It checks the GPUs, MPI and the network, and fails the job on a problem.
# `hpcdist train --device cuda` needs CuPy: pip install 'cupy-cuda12x[ctk]'. Results are written to train-gpu-JOBID/.
# Each rank has its GPU first in CUDA_VISIBLE_DEVICES, so PROGRAM must use GPU 0. job.sbatch keeps the order, and requeues.
# NICS="mlx5_0:1 mlx5_1:1 ..." lists the NIC for GPU 0, 1, ...; docs/sites.md has the settings for GPU buffers in MPI.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=train-gpu
#SBATCH --nodes=2
#SBATCH --gpus-per-node=4
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=01:00:00
#SBATCH --no-requeue
#SBATCH --output=%x-%j.out

set -euo pipefail
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"

read -ra program <<<"${PROGRAM:-hpcdist train}"
job=(--name "train-gpu-$SLURM_JOB_ID" --devices first --bind-cores --doctor ${PROGRAM:+--as-given} -- "${program[@]}" "$@")
! command -v hpcdist >/dev/null || exec hpcdist job "${job[@]}"

# hpcdist is only in a container.
read -ra launch <<<"${LAUNCH:?hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL; or end LAUNCH with the command of a container}"
plan=$(env -0 | SLURM_EXPORT_ENV=ALL "${launch[@]}" hpcdist job --role plan "${job[@]}" | sed -n 's/^[ 0-9:]*hpcdist-host: //p')
eval "${plan:?}"
