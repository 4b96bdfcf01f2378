#!/bin/bash
# A plain job to copy and edit. It saves before the time limit; submit it again to resume.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --time=01:00:00
#SBATCH --signal=USR1@120
#SBATCH --open-mode=append
#SBATCH --output=plain-%j.out
# For GPUs: add --gpus-per-node, with as many tasks per node, and give the program --gpu.

set -e
module load python openmpi # those that you installed hpcdist with
source .venv/bin/activate
export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}

# MPICH needs --mpi=pmi2; `srun --mpi=list` shows the choices.
srun --export=ALL --mpi=pmix python jobscripts/sgd_optimizer.py data.h5 --algorithm binary_blocks --checkpoints plain "$@"
