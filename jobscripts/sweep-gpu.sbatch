#!/bin/bash
# Validate and time every all-reduce algorithm on GPU buffers, over every usable data path, with one rank per GPU.
#
#     sbatch sweep-gpu.sbatch [OPTIONS OF hpcdist sweep]
#     sbatch --nodes=16 --array=1,4,16%1 sweep-gpu.sbatch --max-bytes 1GiB
#
# `hpcdist doctor` runs first on all ranks. It checks the GPUs, MPI and the network, probes whether MPI is CUDA-aware,
# and fails the job if it finds a problem. Unusable data paths are skipped, and the log gives the reason.
#
# This is a job array. Every task is allocated --nodes nodes, and its array index is the number of nodes it uses.
# %1 runs one task at a time, so that the measurements do not interfere. Output in sweep-gpu-JOBID/:
#   N-nodes.json, .png, .svg                     results of each task
#   sweep.json, sweep.csv, busbw.png, busbw.svg  merged results of all tasks
#   selection.json                               table for algorithm="auto": export HPCDIST_SELECTION=.../selection.json
# A task succeeds only if every element of every result was correct.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=sweep-gpu
#SBATCH --nodes=2
#SBATCH --array=1,2%1
#SBATCH --gpus-per-node=4
#SBATCH --ntasks-per-node=4
#SBATCH --gpu-bind=none
#SBATCH --cpus-per-task=8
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

# Uncomment the settings that this cluster's MPI needs for GPU buffers; see docs/slurm.md.
# export MPICH_GPU_SUPPORT_ENABLED=1                    # Cray MPICH, if it was linked with its GTL library
# export OMPI_MCA_pml=ucx                               # Open MPI on InfiniBand, with a CUDA-enabled UCX
# export NICS="mlx5_0:1 mlx5_1:1 mlx5_2:1 mlx5_3:1"     # UCX: NIC nearest to GPU 0, 1, ...; see `nvidia-smi topo -m`

# Number of nodes to use: the array index, or all allocated nodes if this is not a job array.
nodes=${SLURM_ARRAY_TASK_ID:-$SLURM_JOB_NUM_NODES}
if [ "$nodes" -gt "$SLURM_JOB_NUM_NODES" ]; then
    echo "array task $nodes needs that many nodes, but the job has $SLURM_JOB_NUM_NODES: raise --nodes" >&2
    exit 1
fi
ranks=$((nodes * SLURM_NTASKS_PER_NODE))

# Per-rank wrapper that selects the NIC nearest to the rank's GPU. hpcdist selects the GPU by local rank before MPI
# starts. Do not use --gpus-per-task or GPU binding: ranks that cannot see each other's GPUs copy through host memory.
beside_its_card() {
    local rank nics
    rank=${OMPI_COMM_WORLD_LOCAL_RANK:-${MPI_LOCALRANKID:-${SLURM_LOCALID:-0}}} # mpirun's variables override Slurm's
    read -ra nics <<<"${NICS:-}"
    if [ "${#nics[@]}" -gt 0 ]; then
        export UCX_NET_DEVICES=${nics[rank % ${#nics[@]}]}
    fi
    exec "$@"
}
# shellcheck disable=SC2016 # "$@" is expanded by the rank's shell
rank=$(declare -f beside_its_card)'; beside_its_card "$@"'

# Open MPI 5 over TCP can crash in MPI_Init unless PMIx uses a ring fence. Launches without PMIx ignore this.
export SLURM_PMIX_FENCE=${SLURM_PMIX_FENCE:-ring}

# Launcher; override it with LAUNCH. -K terminates the step as soon as one rank fails.
read -ra launch <<<"${LAUNCH:-srun -K --mpi=pmix --cpu-bind=cores}"
case ${launch[0]##*/} in
srun) launch+=(--nodes="$nodes" --ntasks="$ranks") ;;
*) launch+=(-n "$ranks") ;; # mpirun fills the nodes in order
esac
out=${OUT:-sweep-gpu-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}
here=$out/$nodes-nodes

mkdir -p "$out"
start=$out/.start-$nodes
touch "$start" # older files are from an earlier job
"${launch[@]}" bash -c "$rank" bash hpcdist doctor --checkpoint-dir "$out"

sweep=(hpcdist sweep --device cuda --path "staged,aware,peer")
echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} ${sweep[*]} $*"

code=0
"${launch[@]}" bash -c "$rank" bash "${sweep[@]}" --max-bytes 256MiB --step-factor 4 \
    --json "$here.json" --figure "$here" "$@" || code=$?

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
