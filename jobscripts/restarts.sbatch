#!/bin/bash
# Train through the loss of ranks and hosts, by restarting within the allocation.
#
#     sbatch restarts.sbatch [OPTIONS OF hpcdist train]
#     PROGRAM="python mine.py" sbatch restarts.sbatch [ARGUMENTS]
#
# SPARES hosts wait to replace a lost one. After that the job shrinks, down to MIN_HOSTS and in multiples of REPLICA
# ranks. Results are written to restarts-JOBID/, where attempts.json lists the failures. The job is requeued at its time
# limit, on preemption, if too few hosts remain, or if the host of this script fails. Your own PROGRAM must resume by
# itself.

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

asked=no
trap 'asked=yes' USR1 # set first, because an untrapped USR1 would kill the script
cancelled=no
trap 'cancelled=yes' TERM # Slurm kills the ranks as soon as the script ends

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

out=${OUT:-restarts-$SLURM_JOB_ID}
previous=
for argument in "$@"; do # --out among the options counts as OUT
    case ${PROGRAM:-}$previous,$argument in
        --out,*) out=$argument ;;
        *,--out=*) [ -n "${PROGRAM:-}" ] || out=${argument#*=} ;;
    esac
    previous=$argument
done
per_host=${SLURM_NTASKS_PER_NODE:-1}
hosts=$((SLURM_JOB_NUM_NODES - ${SPARES:-(SLURM_JOB_NUM_NODES > 1)}))
if [ "$hosts" -lt 1 ]; then
    echo "SPARES must be less than the job's $SLURM_JOB_NUM_NODES nodes, got ${SPARES:-}" >&2
    exit 2
fi
options=(
    -n $((hosts * per_host)) --min-ranks $((${MIN_HOSTS:-(hosts + 1) / 2} * per_host)) --replica-ranks "${REPLICA:-1}"
    --restarts "${RESTARTS:-10}" --host-timeout "${HOST_TIMEOUT:-10}" --launcher "${LAUNCH:-}" --record "$out/attempts.json"
)
if [ -n "${PROGRAM:-}" ]; then
    read -ra program <<<"$PROGRAM"
else
    options+=(--grow)
    program=(hpcdist train --out "$out" --resume auto --fallback checkpoint-every=500 --fallback partner-every=10)
fi
echo "$(date +%FT%T) job $SLURM_JOB_ID, start $((${SLURM_RESTART_COUNT:-0} + 1)) on $SLURM_JOB_NODELIST: ${program[*]} $*"

(
    trap '' USR1 # until hpcdist has installed its handler
    exec hpcdist run "${options[@]}" -- "${program[@]}" "$@"
) &
run=$!
while kill -0 "$run" 2>/dev/null; do
    sleep 1 &
    wait $! || true # a trapped signal interrupts `wait`, but not a foreground `sleep`
    if [ "$asked" = yes ]; then
        kill -USR1 "$run" 2>/dev/null || true
    fi
done
code=0
wait "$run" || code=$?

# Requeue the job, unless it has now ended IDLE_STARTS times in a row with the same progress.
requeue() {
    local idle=0 before=0 job
    if [ "${SLURM_RESTART_COUNT:-0}" -gt 0 ] && [ -e "$out/.progress" ]; then
        read -r idle before <"$out/.progress" || true
    fi
    idle=$(($1 > before ? 0 : idle + 1))
    if [ "$idle" -ge "${IDLE_STARTS:-3}" ]; then
        echo "$(date +%FT%T) no progress in $idle starts; not requeueing the job" >&2
        exit 1
    fi
    echo "$idle $(($1 > before ? $1 : before))" >"$out/.progress"
    # In a job array, SLURM_JOB_ID may be the ID of the whole array, which would requeue every task.
    job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
    job=${job:-$SLURM_JOB_ID}
    echo "$(date +%FT%T) $2; requeueing job $job"
    scontrol requeue "$job"
}

# The progress of hpcdist train is its steps. That of another program is the starts in which it has run for 5 minutes
# or has been asked to stop.
progress=0
if [ -z "${PROGRAM:-}" ] && [ -e "$out/log.csv" ]; then
    progress=$(($(wc -l <"$out/log.csv") - 1))
elif [ -n "${PROGRAM:-}" ] && { [ "$asked" = yes ] || [ "$SECONDS" -ge 300 ]; }; then
    progress=$((${SLURM_RESTART_COUNT:-0} + 1))
fi

# 85: the program has stopped on request. 143: Slurm has sent SIGTERM to preempt it. 75: too few hosts answer.
case "$cancelled $code" in
"no 85" | "no 143" | "no 75") requeue "$progress" "ended with code $code" ;;
esac
exit "$code"
