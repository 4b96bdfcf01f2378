#!/bin/bash
# Compare hpcdist's collectives with the MPI library's on one node, with 2, 4, 8, ... ranks and then with all cores.
#
#     sbatch node_report.sbatch [OPTIONS OF hpcdist bench calls]
#     RANKS="2 48 96" sbatch node_report.sbatch --sizes 4KiB,1MiB
#
# The result is node-report-JOBID.md, which you can attach to a bug report; the raw data is in node-report-JOBID/.
# The job succeeds only if every measurement ran and every element of every result was correct.

#SBATCH --account=YOUR_ACCOUNT
#SBATCH --job-name=node-report
#SBATCH --nodes=1
#SBATCH --cpus-per-task=1
#SBATCH --exclusive
#SBATCH --time=00:45:00
#SBATCH --output=%x-%j.out

set -euo pipefail
# Python environment: the venv or conda prefix in HPCDIST_VENV, or the one that was active when sbatch was called.
[[ -z ${HPCDIST_VENV:-} ]] || PATH=$(cd "$HPCDIST_VENV/bin" && pwd):$PATH
[[ -z ${HPCDIST_VENV:-} || ! -e $HPCDIST_VENV/bin/activate || -e $HPCDIST_VENV/bin/conda ]] || source "$HPCDIST_VENV/bin/activate"
command -v hpcdist >/dev/null || { echo "hpcdist is not in PATH: activate its environment or set HPCDIST_VENV, and give sbatch --export=ALL" >&2; exit 1; }

launcher=$(SLURM_TASKS_PER_NODE='' SLURM_NTASKS=$((SLURM_CPUS_ON_NODE > 1 ? 2 : 1)) hpcdist job --print-launcher --bind-cores)
read -ra launch <<<"$launcher"
out=${OUT:-node-report-$SLURM_JOB_ID}
page=${out%/}.md

if [ "$SLURM_JOB_NUM_NODES" -ne 1 ]; then
    echo "this report is for one node, but the job has $SLURM_JOB_NUM_NODES: use --nodes=1" >&2
    exit 1
fi

# Rank counts; override them with RANKS. Slurm may count hardware threads as CPUs, so lscpu limits the count to cores.
read -ra ranks <<<"${RANKS:-}"
if [ "${#ranks[@]}" -eq 0 ]; then
    cores=$(lscpu --parse=SOCKET,CORE | grep -v '^#' | sort -u | wc -l)
    cores=$((cores < SLURM_CPUS_ON_NODE ? cores : SLURM_CPUS_ON_NODE))
    for ((count = 2; count < cores; count *= 2)); do
        ranks+=("$count")
    done
    ranks+=("$cores")
fi

mkdir -p "$out"
rm -f "$out"/bench.{json,md}
echo "$(date +%FT%T) job $SLURM_JOB_ID on $SLURM_JOB_NODELIST: ${launch[*]} with ${ranks[*]} ranks"

{
    printf '# Node\n\n'
    LC_ALL=C lscpu | grep -E '^ *(Architecture|Model name|CPU\(s\)|Thread|Core|Socket|NUMA|L2|L3)' | sed 's/^ */    /'
    printf '\nBinding under "%s": the CPUs that the ranks may use, as RANKS x CPUS.\n\n' "${launch[*]}"
    for count in "${ranks[@]}"; do
        hpcdist job --once -- "${launch[@]}" -n "$count" grep Cpus_allowed_list /proc/self/status </dev/null |
            cut -f2 | sort -n | uniq -c |
            awk -v count="$count" '{ sets = sets "; " $1 " x " $2 } END { print "- " count " ranks:" substr(sets, 2) }'
    done
    echo
} >"$page"

# The benchmark saves its tables after every row, so a job that fails or times out still leaves a page.
trap '[ ! -e "$out/bench.md" ] || cat "$out/bench.md" >>"$page"' EXIT

code=0
hpcdist job --once -- hpcdist bench calls --launcher "${launch[*]}" --ranks "$(IFS=, && echo "${ranks[*]}")" \
    --hosts 0 --seconds 60 --out "$out" "$@" || code=$?
if [ "$code" -ne 0 ]; then
    echo "$(date +%FT%T) failed with code $code; see the messages above and $page" >&2
    exit "$code"
fi
echo "$(date +%FT%T) complete; the report is $page"
