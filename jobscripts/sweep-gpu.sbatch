#!/bin/bash
# A scaling study on GPUs, with one rank per GPU: validate and time every algorithm of the all-reduce and of its two
# phases, on the default data path and on each usable one, beside the explicit mpi4py versions, MPI and NCCL.
#
#     sbatch sweep-gpu.sbatch [OPTIONS OF hpcdist sweep]
#     sbatch --nodes=16 --gpus-per-node=8 sweep-gpu.sbatch --max-bytes 1GiB
#
# `hpcdist doctor` runs first on all ranks. It checks the GPUs, MPI and the network, probes whether MPI is CUDA-aware,
# and fails the job if it finds a problem. Unusable data paths are skipped, and the log gives the reason.
#
# The job measures node counts up to its own, and sizes up to 256 MiB. With --array=2,4%1, each task measures only the
# count of its index. Output in OUT or sweep-gpu-JOBID/, also after a time limit:
#   scaling.png, .svg                            bandwidth and latency over ranks, and the winner by size and ranks
#   selection.json                               table for algorithm="auto": export HPCDIST_SELECTION=.../selection.json
#   sweep.json, sweep.csv, busbw.png, busbw.svg  all results; the figure has the default path
#   N-nodes.json, .png, .svg                     results of each node count; N-ranks.* has up to four more rank counts, on all paths
# The job succeeds only if it has finished, and every element of every result was correct.
#
# To request GPUs in another way, cancel this script's request with --gpus-per-node=0. Slurm 26.05 refuses that option
# together with --gres, so remove the lines instead:
#     sbatch --gres=gpu:gh200:4 <(grep -v '^#SBATCH --gpu' sweep-gpu.sbatch)

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=sweep-gpu
#SBATCH --nodes=2
#SBATCH --gpus-per-node=4
#SBATCH --gpu-bind=none
#SBATCH --cpus-per-task=8
#SBATCH --exclusive
#SBATCH --time=01:30:00
#SBATCH --signal=B:USR1@30
#SBATCH --output=%x-%j.out

trap '' USR1 # it would kill the script
set -euo pipefail
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"

out=${OUT:-sweep-gpu-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}
index=${SLURM_ARRAY_TASK_ID:-}
log=${SLURM_JOB_NAME:-}-$SLURM_JOB_ID.out
if [ -n "$index" ] && [ -e "$log" ]; then
    ln -sf "$log" "$SLURM_JOB_NAME-${SLURM_ARRAY_JOB_ID}_$index.out" || true
fi
job=(--name "$out" ${index:+--nodes "$index"} --devices by-rank --bind-cores --doctor --
    hpcdist sweep --study "$out" ${index:+--nodes "$index"} --device cuda --path "auto,staged,aware,peer"
    --collective "allreduce,reduce_scatter,allgather" "$@")
! command -v hpcdist >/dev/null || exec hpcdist job "${job[@]}"

# hpcdist is only in a container.
trap 'export asked=yes' USR1
read -ra launch <<<"${LAUNCH:?hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL; or end LAUNCH with the command of a container}"
plan=$(env -0 | SLURM_EXPORT_ENV=ALL "${launch[@]}" hpcdist job --role plan "${job[@]}" | sed -n 's/^[ 0-9:]*hpcdist-host: //p')
eval "${plan:?}"
