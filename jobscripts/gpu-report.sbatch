#!/bin/bash
# Check hpcdist on one GPU node: run the doctor, a sample of the GPU tests and a short sweep, with one rank per GPU.
#
#     sbatch gpu-report.sbatch [OPTIONS OF hpcdist gpu-report]
#
# The result is gpu-report-JOBID.md, which you can attach to a bug report. The job needs CuPy, from hpcdist's extra
# `cuda` or `cuda13`, and the test tools: pip install pytest pytest-mpi
#
# To request GPUs in another way, cancel this script's request with --gpus-per-node=0. Slurm 26.05 refuses that option
# together with --gres, so remove the lines instead:
#     sbatch --gres=gpu:gh200:4 <(grep -v '^#SBATCH --gpu' gpu-report.sbatch)

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=gpu-report
#SBATCH --nodes=1
#SBATCH --gpus-per-node=4
#SBATCH --gpu-bind=none
#SBATCH --cpus-per-task=2
#SBATCH --time=00:45:00
#SBATCH --output=%x-%j.out

set -euo pipefail
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"
command -v hpcdist >/dev/null || { echo "hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL" >&2; exit 1; }

launch=$(hpcdist job --print-launcher --bind-cores)
exec hpcdist job --once -- hpcdist gpu-report --launcher "$launch" --out "gpu-report-$SLURM_JOB_ID.md" "$@"
