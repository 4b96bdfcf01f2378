#!/bin/bash
# Run data-parallel training on all ranks of one allocation.
#
#     sbatch train.sbatch [OPTIONS OF hpcdist train]
#
# Results are written to train-JOBID/. The job succeeds only if it writes summary.json there. A checkpoint is
# written every 500 steps, and when the time limit or scancel stops the job. The same command with OUT=train-JOBID
# resumes from the latest checkpoint; resume.sbatch does this automatically.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=train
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

# If the nodes have two networks, restrict MPI to the fast one. `hpcdist doctor` reports which one storage uses.
# export UCX_NET_DEVICES=mlx5_0:1            # MPI over UCX
# export OMPI_MCA_btl_tcp_if_include=ib0     # Open MPI over TCP

# Launcher; override it with LAUNCH. -K terminates the step as soon as one rank fails.
read -ra launch <<<"${LAUNCH:-srun -K --mpi=pmix}"
out=${OUT:-train-$SLURM_JOB_ID}
previous=
for argument in "$@"; do # --out among the options counts as OUT
    case $previous,$argument in
        --out,*) out=$argument ;;
        *,--out=*) out=${argument#*=} ;;
    esac
    previous=$argument
done

mkdir -p "$out"
touch "$out/.start" # older files are from an earlier job, and stay if hpcdist train refuses this one
echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} hpcdist train $*"

code=0
"${launch[@]}" hpcdist train --out "$out" --resume auto --fallback checkpoint-every=500 --explain "$@" || code=$?

# Judge the run by summary.json, because a launcher may return 0 after losing ranks.
if [ "$out/summary.json" -nt "$out/.start" ]; then
    echo "$(date +%FT%T) complete; results are in $out"
    exit 0
fi
echo "$(date +%FT%T) ended with code $code and without a new $out/summary.json; see the messages above." \
    "To continue from a checkpoint, if there is one, repeat the sbatch command with OUT=$(printf %q "$out")" >&2
exit $((code == 0 ? 1 : code))
