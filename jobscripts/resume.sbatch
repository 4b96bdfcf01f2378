#!/bin/bash
# Run data-parallel training, and requeue the job at each time limit until training is complete.
#
#     sbatch resume.sbatch [OPTIONS OF hpcdist train]
#
# Results are written to resume-JOBID/. Two minutes before the time limit, Slurm sends USR1 to this script, which
# forwards it to the ranks. They write a checkpoint and stopped.json, and the job is requeued under the same ID and
# resumes from that checkpoint. The job succeeds only if training completes. For GPUs or your own program, use job.sbatch.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=resume
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --time=01:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out

trap '' USR1 # it would kill the script
set -euo pipefail
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"

job=(--requeue --name "resume-$SLURM_JOB_ID" --devices unchanged -- hpcdist train "$@")
hold=$(env --block-signal=USR1 echo --block-signal=USR1 2>/dev/null || true) # keeps a USR1 until Python has started
! command -v hpcdist >/dev/null || exec env ${hold:+"$hold"} hpcdist job "${job[@]}"

# hpcdist is only in a container.
trap 'export asked=yes' USR1
read -ra launch <<<"${LAUNCH:?hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL; or end LAUNCH with the command of a container}"
plan=$(env -0 | SLURM_EXPORT_ENV=ALL "${launch[@]}" hpcdist job --role plan "${job[@]}" | sed -n 's/^[ 0-9:]*hpcdist-host: //p')
eval "${plan:?}"
