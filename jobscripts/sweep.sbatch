#!/bin/bash
# Validate and time every all-reduce algorithm at several node counts, and merge the results into one report.
#
#     sbatch sweep.sbatch [OPTIONS OF hpcdist sweep]
#     sbatch --nodes=16 --array=2,4,8,16%1 --ntasks-per-node=4 sweep.sbatch
#
# This is a job array. Every task is allocated --nodes nodes, and its array index is the number of nodes it uses.
# %1 runs one task at a time, so that the measurements do not interfere. Output in sweep-JOBID/:
#   N-nodes.json, .png, .svg                     results of each task
#   sweep.json, sweep.csv, busbw.png, busbw.svg  merged results of all tasks
#   selection.json                               table for algorithm="auto": export HPCDIST_SELECTION=.../selection.json
# A task succeeds only if every element of every result was correct.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=sweep
#SBATCH --nodes=4
#SBATCH --array=2,4%1
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --exclusive
#SBATCH --time=00:30:00
#SBATCH --output=%x-%A_%a.out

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

# Number of nodes to use: the array index, or all allocated nodes if this is not a job array.
nodes=${SLURM_ARRAY_TASK_ID:-$SLURM_JOB_NUM_NODES}
if [ "$nodes" -gt "$SLURM_JOB_NUM_NODES" ]; then
    echo "array task $nodes needs that many nodes, but the job has $SLURM_JOB_NUM_NODES: raise --nodes" >&2
    exit 1
fi
ranks=$((nodes * SLURM_NTASKS_PER_NODE))

# Open MPI 5 over TCP can crash in MPI_Init unless PMIx uses a ring fence. Launches without PMIx ignore this.
export SLURM_PMIX_FENCE=${SLURM_PMIX_FENCE:-ring}

# Launcher; override it with LAUNCH. -K terminates the step as soon as one rank fails.
read -ra launch <<<"${LAUNCH:-srun -K --mpi=pmix}"
case ${launch[0]##*/} in
srun) launch+=(--nodes="$nodes" --ntasks="$ranks") ;;
*) launch+=(-n "$ranks") ;; # mpirun fills the nodes in order
esac
out=${OUT:-sweep-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}
here=$out/$nodes-nodes

mkdir -p "$out"
start=$out/.start-$nodes
touch "$start" # older files are from an earlier job
echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} hpcdist sweep $*"

code=0
"${launch[@]}" hpcdist sweep --json "$here.json" --figure "$here" "$@" || code=$?

# A launcher may return 0 after losing ranks, so also check for the last output file.
if [ "$code" -eq 0 ] && [ ! "$here.png" -nt "$start" ] && [ "$ranks" -gt 1 ]; then # a single rank produces no figure
    code=1
fi
if [ "$code" -ne 0 ]; then
    echo "$(date +%FT%T) failed with code $code; see the messages above" >&2
    exit "$code"
fi

# Merge the results of all finished tasks. The last task to finish writes the complete report.
hpcdist merge "$out"/*-nodes.json --json "$out/sweep.json" --csv "$out/sweep.csv" --figure "$out/busbw" \
    --tune "$out/selection.json"
echo "$(date +%FT%T) complete; results are in $out"
