#!/bin/bash
# One rank per GPU, each beside its own network card and cores, for programs whose MPI takes device buffers.
#
#     sbatch train-gpu.sbatch [flags of hpcdist train]
#     PROGRAM="python my_training.py" sbatch train-gpu.sbatch [its flags]
#
# First `hpcdist doctor` looks at GPUs, MPI and network from all ranks, and ends the job if something is wrong.
# `hpcdist train --device cuda` needs CuPy: pip install 'hpcdist[cuda]'. It succeeded if train-gpu-JOBID/summary.json is
# there in the end; a PROGRAM of your own says it by its exit code.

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

# --- each rank: its GPU, before MPI starts. All GPUs of the node stay visible, the rank's own first, since peers that
# cannot see each other's GPU copy through host memory; so the GPUs are not divided with --gpus-per-task. Without any
# --gpu-bind Slurm names all GPUs of the job to each rank; with --gpu-bind=none Slurm 22.05 names none ---
beside_its_gpu() {
    local rank gpus first order nics
    rank=${OMPI_COMM_WORLD_LOCAL_RANK:-${MPI_LOCALRANKID:-${SLURM_LOCALID:-}}} # an mpirun is itself a step of Slurm's
    IFS=, read -ra gpus <<<"${CUDA_VISIBLE_DEVICES:-$(nvidia-smi --query-gpu=index --format=csv,noheader | paste -sd,)}"
    if [ -z "$rank" ] || [ "${#gpus[@]}" -eq 0 ]; then
        echo "$(hostname): no GPU is visible, or no launcher says which rank of its node this is (rank '$rank')" >&2
        exit 1
    fi
    if [ "${#gpus[@]}" -gt 1 ] && [ "$rank" -ge "${#gpus[@]}" ]; then # one visible GPU: the launcher has chosen
        echo "$(hostname): rank $rank of this node has no GPU of its own: ${#gpus[@]} are visible" >&2
        exit 1
    fi
    first=$((rank % ${#gpus[@]}))
    order=("${gpus[@]:first}" "${gpus[@]:0:first}")
    CUDA_VISIBLE_DEVICES=$(IFS=, && echo "${order[*]}")
    export CUDA_VISIBLE_DEVICES
    export HPCDIST_GPU=0 # hpcdist would else take the one with the rank's number
    read -ra nics <<<"${NICS:-}"
    if [ "${#nics[@]}" -gt 0 ]; then
        export UCX_NET_DEVICES=${nics[rank % ${#nics[@]}]}
    fi
    exec "$@"
}
# shellcheck disable=SC2016 # "$@" is for the rank's shell
rank=$(declare -f beside_its_gpu)'; beside_its_gpu "$@"'

# --- Open MPI 5 over TCP may crash in MPI_Init unless all ranks leave its fence in order; others do not look at this ---
export SLURM_PMIX_FENCE=${SLURM_PMIX_FENCE:-ring}

# --- what starts the ranks; -K ends the step as soon as one rank fails ---
read -ra launch <<<"${LAUNCH:-srun -K --mpi=pmix --cpu-bind=cores}"
out=${OUT:-train-gpu-$SLURM_JOB_ID}
program=(hpcdist train --device cuda --out "$out" --resume auto --checkpoint-every 500)
if [ -n "${PROGRAM:-}" ]; then
    read -ra program <<<"$PROGRAM"
fi

mkdir -p "$out"
rm -f "$out/summary.json" # an earlier run's success is not this one's
"${launch[@]}" bash -c "$rank" bash hpcdist doctor --checkpoint-dir "$out"

echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} ${program[*]} $*"
code=0
"${launch[@]}" bash -c "$rank" bash "${program[@]}" "$@" || code=$?

# --- a launcher may return 0 though ranks were lost; hpcdist train's summary proves that it is complete ---
if [ "$code" -eq 0 ] && [ -z "${PROGRAM:-}" ] && [ ! -e "$out/summary.json" ]; then
    code=1
fi
if [ "$code" -ne 0 ]; then
    echo "$(date +%FT%T) failed with code $code; the reason stands above" >&2
    exit "$code"
fi
echo "$(date +%FT%T) complete; results are in $out"
