#!/bin/bash
# Find the slow, hanging or corrupting hosts and the slow rack uplinks of an allocation, in at most 6 rounds of tests.
#
#     sbatch --nodes=32 slow-hosts.sbatch [OPTIONS OF hpcdist slow-hosts] [-- COMMAND]
#     sbatch --nodes=32 --ntasks-per-node=8 --gpus-per-node=8 slow-hosts.sbatch -- all_reduce_perf -b 1G -e 1G
#
# COMMAND runs on pairs of hosts; the default is an all-reduce with hpcdist sweep. The job's output ends with a line for
# sbatch --exclude. The output of each test and report.json are in slow-hosts-JOBID/.
# The exit code is 0 if the hosts are alike, 1 if there is a fault, and 2 if there is no verdict.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=slow-hosts
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --exclusive
#SBATCH --time=00:20:00
#SBATCH --no-kill
#SBATCH --no-requeue
#SBATCH --output=%x-%j.out

set -euo pipefail
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"
command -v hpcdist >/dev/null || { echo "hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL" >&2; exit 2; }

echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: hpcdist slow-hosts $*"
# The launcher is the MPI library's mpirun; override it with LAUNCH, such as "srun --mpi=pmix".
exec hpcdist job --once -- hpcdist slow-hosts --ranks-per-host "${SLURM_NTASKS_PER_NODE:-1}" --launcher "${LAUNCH:-}" \
    --out "${OUT:-slow-hosts-$SLURM_JOB_ID}" "$@"
