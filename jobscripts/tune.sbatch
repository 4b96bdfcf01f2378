#!/bin/bash
# Measure the fastest all-reduce algorithm for each message size, and write a selection table for a later training job.
#
#     tune=$(sbatch --parsable tune.sbatch)
#     HPCDIST_SELECTION=tune-$tune/selection.json \
#         sbatch --dependency=afterok:$tune --kill-on-invalid-dep=yes train.sbatch
#
# Use the same --nodes and --ntasks-per-node for both jobs: the table applies only to the layout it was measured on.
# Options after the script name are passed to hpcdist sweep. The job succeeds only if the sweep completes and every
# result is correct; otherwise the dependent training job is cancelled.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=tune
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --time=00:20:00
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
out=${OUT:-tune-$SLURM_JOB_ID}

mkdir -p "$out"
touch "$out/.start" # older files are from an earlier job
echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} hpcdist sweep $*"

# Measure in-place float32 sums, as used for gradients, from 1 KiB to 64 MiB in steps of 4x.
code=0
"${launch[@]}" hpcdist sweep --min-bytes 1KiB --max-bytes 64MiB --step-factor 4 --format wide --explain \
    --json "$out/sweep.json" --figure "$out/busbw" --tune "$out/selection.json" "$@" || code=$?

# A launcher may return 0 after losing ranks, so also check for the last output file.
if [ "$code" -eq 0 ] && [ ! "$out/busbw.png" -nt "$out/.start" ]; then
    code=1
fi
if [ "$code" -ne 0 ]; then
    echo "$(date +%FT%T) failed with code $code; see the messages above" >&2
    exit "$code"
fi
echo "$(date +%FT%T) complete; export HPCDIST_SELECTION=$out/selection.json"
