# The batch script of a run in two jobs.
#
# shellcheck shell=bash
# shellcheck disable=SC2154  # slurm.py prints the variables above this part.

# This job runs the launcher and the Lighthouse. It requests the groups' nodes as a second job, which survives the loss of
# any node. If this job's node fails, SLURM requeues it, and the next launcher adopts the groups.
"$python" -m torchft_plus.tools.commands.batch.two_jobs --job="$job" --script="$0" --job-name="$title" \
    "${options[@]}" -- "${salloc[@]}" -- "${run[@]}" &
trap 'kill -USR1 $!' USR1
trap 'kill -TERM $!; ended=1' TERM
while kill -0 $! 2>/dev/null; do wait $!; done  # A signal interrupts wait.
wait $!
status=$?
[[ $status = 137 && -z ${ended:-} ]] && scontrol requeue "$job"  # Only that program was killed.
exit $status
