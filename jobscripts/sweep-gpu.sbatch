#!/bin/bash
# Check and time every all-reduce algorithm on device buffers, over every path that works there, one rank per GPU.
#
#     sbatch sweep-gpu.sbatch [flags of hpcdist sweep]
#     sbatch --nodes=16 --array=1,4,16%1 sweep-gpu.sbatch --max-bytes 1GiB
#
# First `hpcdist doctor` looks at GPUs, MPI and network from all ranks, finds out whether this MPI takes device memory,
# and ends the job if something is wrong. Paths that cannot be taken are left out, with a note that says why.
# A job array: the number of a task is the number of nodes it uses, out of the --nodes that every task is given.
# %1 runs one task at a time, so that none disturbs another. They leave in sweep-gpu-JOBID/:
# N-nodes.json and .png, .svg of each task; sweep.json, sweep.csv, busbw.png, busbw.svg of all together; and
# selection.json, from which algorithm="auto" learns what is best here: export HPCDIST_SELECTION=.../selection.json
# A task succeeds only if every element of every result was right.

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

# --- environment: HPCDIST_VENV=/path/to/venv, or whatever was active at sbatch ---
if [ -n "${HPCDIST_VENV:-}" ]; then
    # shellcheck source=/dev/null
    source "$HPCDIST_VENV/bin/activate"
fi
if ! command -v hpcdist >/dev/null; then
    echo "hpcdist is not in PATH: activate its environment before sbatch, or set HPCDIST_VENV" >&2
    exit 1
fi
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-${SLURM_CPUS_PER_TASK:-1}}
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1} # srun does not take over --cpus-per-task by itself

# --- device buffers: what this cluster's MPI needs to take them; see docs/slurm.md ---
# export MPICH_GPU_SUPPORT_ENABLED=1                    # Cray MPICH, if it was linked with its GTL library
# export OMPI_MCA_pml=ucx                               # Open MPI on InfiniBand, with a UCX that knows CUDA
# export NICS="mlx5_0:1 mlx5_1:1 mlx5_2:1 mlx5_3:1"     # UCX: the card next to GPU 0, 1, ..; `nvidia-smi topo -m` shows it

# --- how many nodes: the number of this array task, or all if this is no array ---
nodes=${SLURM_ARRAY_TASK_ID:-$SLURM_JOB_NUM_NODES}
if [ "$nodes" -gt "$SLURM_JOB_NUM_NODES" ]; then
    echo "array task $nodes wants as many nodes, but the job has $SLURM_JOB_NUM_NODES: raise --nodes" >&2
    exit 1
fi
ranks=$((nodes * SLURM_NTASKS_PER_NODE))

# --- each rank: the network card next to its GPU. It takes the GPU with its number on the node by itself, before MPI
# starts; all GPUs of the node stay visible, since peers that cannot see each other's GPU copy through host memory. So the
# GPUs are not divided with --gpus-per-task, and not bound ---
beside_its_card() {
    local rank nics
    rank=${OMPI_COMM_WORLD_LOCAL_RANK:-${MPI_LOCALRANKID:-${SLURM_LOCALID:-0}}} # an mpirun is itself a step of Slurm's
    read -ra nics <<<"${NICS:-}"
    if [ "${#nics[@]}" -gt 0 ]; then
        export UCX_NET_DEVICES=${nics[rank % ${#nics[@]}]}
    fi
    exec "$@"
}
# shellcheck disable=SC2016 # "$@" is for the rank's shell
rank=$(declare -f beside_its_card)'; beside_its_card "$@"'

# --- Open MPI 5 over TCP may crash in MPI_Init unless all ranks leave its fence in order; others do not look at this ---
export SLURM_PMIX_FENCE=${SLURM_PMIX_FENCE:-ring}

# --- what starts the ranks; -K ends the step as soon as one rank fails ---
read -ra launch <<<"${LAUNCH:-srun -K --mpi=pmix --cpu-bind=cores}"
case ${launch[0]##*/} in
srun) launch+=(--nodes="$nodes" --ntasks="$ranks") ;;
*) launch+=(-n "$ranks") ;; # an mpirun fills the nodes in order
esac
out=${OUT:-sweep-gpu-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}
here=$out/$nodes-nodes

mkdir -p "$out"
rm -f "$here".png "$here".svg # written last, they are the sign that a sweep is complete
"${launch[@]}" bash -c "$rank" bash hpcdist doctor --checkpoint-dir "$out"

sweep=(hpcdist sweep --device cuda --path "staged,aware,peer")
echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} ${sweep[*]} $*"

code=0
"${launch[@]}" bash -c "$rank" bash "${sweep[@]}" --max-bytes 256MiB --step-factor 4 \
    --json "$here.json" --figure "$here" "$@" || code=$?

# --- a launcher may return 0 though ranks were lost, so its code alone proves nothing ---
if [ "$code" -eq 0 ] && [ ! -e "$here.png" ] && [ "$ranks" -gt 1 ]; then # a lone rank has no bandwidth to draw
    code=1
fi
if [ "$code" -ne 0 ]; then
    echo "$(date +%FT%T) failed with code $code; the reason stands above" >&2
    exit "$code"
fi

# --- one report of all tasks so far; the last one to end has them all ---
hpcdist merge "$out"/*-nodes.json --json "$out/sweep.json" --csv "$out/sweep.csv" --figure "$out/busbw" \
    --tune "$out/selection.json"
echo "$(date +%FT%T) complete; results are in $out"
