#!/bin/bash
# Run data-parallel training, and requeue the job at each time limit until training is complete.
#
#     sbatch resume.sbatch [OPTIONS OF hpcdist train]
#
# Results are written to resume-JOBID/. Two minutes before the time limit, Slurm sends USR1 to this script, which
# forwards it to the ranks. They write a checkpoint and stopped.json, and the job is requeued under the same ID and
# resumes from that checkpoint. The job succeeds only if it writes resume-JOBID/summary.json.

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

asked=no
trap 'asked=yes' USR1 # set first, because an untrapped USR1 would kill the script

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
out=${OUT:-resume-$SLURM_JOB_ID}
previous=
for argument in "$@"; do # --out among the options counts as OUT
    case $previous,$argument in
        --out,*) out=$argument ;;
        *,--out=*) out=${argument#*=} ;;
    esac
    previous=$argument
done

mkdir -p "$out"
touch "$out/.start" # older files are from an earlier start, and stay if hpcdist train refuses this one
echo "$(date +%FT%T) job $SLURM_JOB_ID, start $((${SLURM_RESTART_COUNT:-0} + 1)) on $SLURM_JOB_NODELIST:" \
    "${launch[*]} hpcdist train $*"

# Start the ranks with USR1 ignored, because it would kill a rank that has not installed its handler yet.
(
    trap '' USR1
    # shellcheck disable=SC2016 # "$@" is expanded by the inner shell
    exec "${launch[@]}" bash -c 'trap "" USR1; exec "$@"' bash \
        hpcdist train --out "$out" --resume auto --fallback checkpoint-every=500 "$@"
) &
step=$!

# Forward USR1 repeatedly until the step ends, but only after the ranks have started (they then write config.toml).
while kill -0 "$step" 2>/dev/null; do
    sleep 5 &
    wait $! || true # a trapped signal interrupts `wait`, but not a foreground `sleep`
    if [ "$asked" = yes ] && [ "$out/config.toml" -nt "$out/.start" ]; then
        kill -USR1 "$step" 2>/dev/null || true
    fi
done
code=0
wait "$step" || code=$?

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
    echo "$idle $(($1 > before ? $1 : before))" >"$out/.progress" || true # the storage may be failing
    # In a job array, SLURM_JOB_ID may be the ID of the whole array, which would requeue every task.
    job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
    job=${job:-$SLURM_JOB_ID}
    echo "$(date +%FT%T) $2; requeueing job $job"
    scontrol requeue "$job"
}

logged_steps() {
    echo $(($(wc -l <"$out/log.csv" || true) - 1))
}

# Judge the run by its files. A launcher may return 0 after losing ranks, or any code if ranks exit at different times.
if [ "$out/summary.json" -nt "$out/.start" ]; then
    echo "$(date +%FT%T) complete; results are in $out"
    exit 0
fi
if [ "$out/stopped.json" -nt "$out/.start" ]; then
    requeue "$(logged_steps)" "stopped with a checkpoint"
    exit 85
fi
if [ "$asked" = yes ]; then # the last save has failed, so the next start resumes from the one before
    requeue "$(logged_steps)" "stopped without a new checkpoint"
    exit 85
fi

# A node that crashes ends the step long before Slurm notices, and Slurm does not requeue a job that has failed by then.
answers() {
    timeout 60 srun --overlap --mpi=none --ntasks-per-node=1 --nodes="$1" --ntasks="$1" "${@:2}" true
}
if answers 1 --nodelist="$SLURMD_NODENAME" && ! answers "$SLURM_JOB_NUM_NODES"; then
    requeue "$(logged_steps)" "a node does not answer"
    exit 75
fi
echo "$(date +%FT%T) failed with code $code and without a new $out/summary.json; see the messages above" >&2
exit $((code == 0 ? 1 : code))
