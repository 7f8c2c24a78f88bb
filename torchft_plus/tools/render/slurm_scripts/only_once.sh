# Ends a job if another one is already running its run.
#
# SLURM's own --dependency=singleton knows only the job's name, which unrelated runs share, as in a sweep. It would also be
# lost to any other --dependency. This asks only about jobs that began earlier, so of two jobs exactly one goes on.
# A requeued job is left out, because in two jobs its groups are still training.
# The variable selects a name in every release of SLURM, which none of squeue's options does.
#
# shellcheck shell=bash
# shellcheck disable=SC2154  # slurm.py prints the variables above this part.

title=$SLURM_JOB_NAME
[ -n "${SLURM_RESTART_COUNT:-}${SLURM_ARRAY_JOB_ID:-}" ] ||
for other in $(SQUEUE_NAMES=$title squeue -h --all --me -t RUNNING,SUSPENDED --sort=S,i -o %A 2>/dev/null); do
    [ "$other" = "$job" ] && break
    scontrol write batch_script "$other" - 2>/dev/null | grep -qxF "identity=$identity" || continue
    echo "torchft-plus: job $other is already running this run, so this job ends. To continue after that job, submit with" \
        "--dependency=afterany:$other. If this is a different run, submit it with another --job-name." >&2
    exit 2
done
