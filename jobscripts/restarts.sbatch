#!/bin/bash
# Train through the loss of ranks and hosts, by restarting within the allocation.
#
#     sbatch restarts.sbatch [OPTIONS OF hpcdist train]
#     PROGRAM="python mine.py" sbatch restarts.sbatch [ARGUMENTS]
#
# SPARES hosts wait to replace a lost one. After that the job shrinks, down to MIN_HOSTS and in multiples of REPLICA
# ranks. Results are written to restarts-JOBID/, where attempts.json lists the failures. The job is requeued at its time
# limit, on preemption, if too few hosts remain, or if the host of this script fails. Your own PROGRAM must resume by
# itself. This script starts one rank per node, on CPUs; for GPUs, use job.sbatch --restarts.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=restarts
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --time=01:00:00
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --signal=B:USR1@120
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out

trap '' USR1 # it would kill the script
set -euo pipefail
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"
command -v hpcdist >/dev/null || { echo "hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL" >&2; exit 1; }

read -ra program <<<"${PROGRAM:-hpcdist train}"
hold=$(env --block-signal=USR1 echo --block-signal=USR1 2>/dev/null || true) # keeps a USR1 until Python has started
exec env ${hold:+"$hold"} hpcdist job --requeue --restarts --name "restarts-$SLURM_JOB_ID" --devices unchanged \
    ${PROGRAM:+--as-given} -- "${program[@]}" "$@"
