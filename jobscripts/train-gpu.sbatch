#!/bin/bash
# Run training, or your own program, with one rank per GPU, bound to cores and optionally to the nearest NIC.
#
#     sbatch train-gpu.sbatch [OPTIONS OF hpcdist train]
#     PROGRAM="python my_training.py" sbatch train-gpu.sbatch [ARGUMENTS]
#
# `hpcdist doctor` runs first on all ranks. It checks the GPUs, MPI and the network, and fails the job on a problem.
# `hpcdist train --device cuda` needs CuPy: pip install 'cupy-cuda12x[ctk]'. Training succeeds only if
# it writes train-gpu-JOBID/summary.json. With PROGRAM, the exit code alone decides.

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

# Per-rank wrapper that moves the rank's GPU to the front of CUDA_VISIBLE_DEVICES before MPI starts. Do not use
# --gpus-per-task: ranks that cannot see each other's GPUs copy through host memory. Without --gpu-bind, Slurm lists
# all of the job's GPUs on the node for each rank; with --gpu-bind=none, Slurm 22.05 lists none.
beside_its_gpu() {
    local rank gpus first order nics
    rank=${OMPI_COMM_WORLD_LOCAL_RANK:-${MPI_LOCALRANKID:-${SLURM_LOCALID:-}}} # mpirun's variables override Slurm's
    IFS=, read -ra gpus <<<"${CUDA_VISIBLE_DEVICES:-$(nvidia-smi --query-gpu=index --format=csv,noheader | paste -sd,)}"
    if [ -z "$rank" ] || [ "${#gpus[@]}" -eq 0 ]; then
        echo "$(hostname): no GPU is visible, or the launcher did not set a local rank (local rank '$rank')" >&2
        exit 1
    fi
    if [ "${#gpus[@]}" -gt 1 ] && [ "$rank" -ge "${#gpus[@]}" ]; then # with one visible GPU, the launcher assigned it
        echo "$(hostname): no GPU for local rank $rank: only ${#gpus[@]} are visible; lower --ntasks-per-node" >&2
        exit 1
    fi
    first=$((rank % ${#gpus[@]}))
    order=("${gpus[@]:first}" "${gpus[@]:0:first}")
    CUDA_VISIBLE_DEVICES=$(IFS=, && echo "${order[*]}")
    export CUDA_VISIBLE_DEVICES
    export HPCDIST_GPU=0 # otherwise hpcdist would select the GPU by local rank
    read -ra nics <<<"${NICS:-}"
    if [ "${#nics[@]}" -gt 0 ]; then
        export UCX_NET_DEVICES=${nics[rank % ${#nics[@]}]}
    fi
    exec "$@"
}
# shellcheck disable=SC2016 # "$@" is expanded by the rank's shell
rank=$(declare -f beside_its_gpu)'; beside_its_gpu "$@"'

# Open MPI 5 over TCP can crash in MPI_Init unless PMIx uses a ring fence. Launches without PMIx ignore this.
export SLURM_PMIX_FENCE=${SLURM_PMIX_FENCE:-ring}

# Launcher; override it with LAUNCH. -K terminates the step as soon as one rank fails.
read -ra launch <<<"${LAUNCH:-srun -K --mpi=pmix --cpu-bind=cores}"
out=${OUT:-train-gpu-$SLURM_JOB_ID}
previous=
for argument in "$@"; do # --out among the options counts as OUT
    case ${PROGRAM:-}$previous,$argument in
        --out,*) out=$argument ;;
        *,--out=*) [ -n "${PROGRAM:-}" ] || out=${argument#*=} ;;
    esac
    previous=$argument
done
program=(hpcdist train --device cuda --out "$out" --resume auto --fallback checkpoint-every=500)
if [ -n "${PROGRAM:-}" ]; then
    read -ra program <<<"$PROGRAM"
fi

mkdir -p "$out"
touch "$out/.start" # older files are from an earlier job, and stay if hpcdist train refuses this one
"${launch[@]}" bash -c "$rank" bash hpcdist doctor --checkpoint-dir "$out"

echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} ${program[*]} $*"
code=0
"${launch[@]}" bash -c "$rank" bash "${program[@]}" "$@" || code=$?

# A launcher may return 0 after losing ranks, so also check that hpcdist train wrote summary.json.
if [ "$code" -eq 0 ] && [ -z "${PROGRAM:-}" ] && [ ! "$out/summary.json" -nt "$out/.start" ]; then
    code=1
fi
if [ "$code" -ne 0 ]; then
    echo "$(date +%FT%T) failed with code $code; see the messages above" >&2
    exit "$code"
fi
echo "$(date +%FT%T) complete; results are in $out"
