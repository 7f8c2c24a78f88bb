"""The fixed parts of the two batch scripts. ``slurm.py`` sets their variables, and ``commands/batch`` has their programs."""

STARTED = "torchft-plus: the step has started"
"""``ONE_JOB`` waits for this line from each step."""

# SLURM's own --dependency=singleton knows only the job's name, which unrelated runs share, as in a sweep. It would also be
# lost to any other --dependency. This asks only about jobs that began earlier, so of two jobs exactly one goes on.
# A requeued job is left out, because in two jobs its groups are still training.
ONLY_ONCE = r"""
title=$SLURM_JOB_NAME
[ -n "${SLURM_RESTART_COUNT:-}${SLURM_ARRAY_JOB_ID:-}" ] ||
for other in $(squeue -h --all --me --name="$title" -t RUNNING,SUSPENDED --sort=S,i -o %A); do
    [ "$other" = "$job" ] && break
    scontrol write batch_script "$other" - 2>/dev/null | grep -qxF "identity=$identity" || continue
    echo "torchft-plus: job $other is already running this run, so this job ends. To continue after that job, submit with" \
        "--dependency=afterany:$other. If this is a different run, submit it with another --job-name." >&2
    exit 2
done"""

COMPARE_GRANT = r"""
granted() {  # OPTION WANTED GRANTED. WANTED may be a list. A later start is not judged, because an administrator may have moved it.
    [[ -z $3 || ,${2,,}, = *,"${3,,}",* || -n ${SLURM_RESTART_COUNT:-} ]] && return
    echo "torchft-plus: this script was printed with --for-hosts=$1=$2, but the job has $1=$3. The groups and the launcher" \
        "share this job, so sbatch's arguments and SBATCH_ variables apply to both. To place the launcher separately, print" \
        "the script with --for-launcher=$1=..., or with --two-jobs. If the groups may use $3, name that in --for-hosts." >&2
    return 1
}"""

# This script needs no Python outside a container. A job with --no-kill survives the loss of any node, but SLURM does not
# requeue it when its script is lost. Together, the guards ask about that every ten seconds on average.
ONE_JOB = r"""
name=$job${SLURM_RESTART_COUNT:+-$SLURM_RESTART_COUNT} here=$SLURMD_NODENAME nodes=($(scontrol show hostnames))
mkdir -p -- "$folder" && files=$(mktemp -d -- "$folder/nodes-$name.XXXX") || exit 1
scontrol --oneliner show node "$SLURM_JOB_NODELIST" >"$files/nodes" || exit 1
unset $(compgen -e | grep -E '^(SLURM|SRUN|SQUEUE)_' | grep -vx SLURM_CONF)
trap 'echo SIGUSR1 >>"$files/signals"' USR1
trap 'echo SIGTERM >>"$files/signals"; ended=1' TERM
trap 'echo SIGTERM >>"$files/signals"' EXIT  # SLURM cannot end the launcher on a node that it has given up.

step() {  # NAME NODE COMMAND. No srun stays, because it would answer scancel by killing its step before the save.
    local log=$files/$1-$2
    setsid srun --jobid="$job" --nodelist="$2" -N1 -n1 --overlap --mpi=none --cpu-bind=none --export=ALL --input=none \
        --job-name="$1" --open-mode=append --output="${log//%/%%}.%t.log" "${@:3}" >>"$log.0.log" 2>&1 &
    disown
    until grep -qs 'torchft-plus: the step has started' "$log.0.log"; do kill -0 $! || return; sleep 1; done
    kill -STOP -- -$! && kill -KILL -- -$!
} 2>/dev/null
# The job survives the loss of any other node. If this one is lost, the others requeue the job.
guard="trap '' USR1 USR2; echo torchft-plus: the step has started; while sleep \$((RANDOM % (20 * ${#nodes[@]}) + 1)); do
    left=\$(squeue -h -j $job -t RUNNING -o %N) && [ -n \"\$left\" ] && left=\$(scontrol show hostnames \"\$left\") &&
        ! grep -qxF $here <<<\"\$left\" && scontrol requeue $job; done"
for node in "${nodes[@]}"; do
    step agent "$node" "${srun[@]}" "$python" -m torchft_plus.tools.commands.batch.node "$files" "$node" ||
        echo "torchft-plus: $node cannot start an agent: see $files/agent-$node.0.log" &
    [ "$node" = "$here" ] || step guard "$node" bash -c "$guard" &
done
step launcher "$here" "${srun[@]}" --job-name=launcher "$python" -m torchft_plus.tools.commands.batch.one_job \
    --nodes-folder="$files" --name="$name" "${options[@]}" -- "${run[@]}"

exec 3<"$files/launcher-$here.0.log"
for ((turn = 0; ; turn++)); do  # Show the launcher's output until its step has ended.
    [ -e "$files/result" ] && break
    ((turn % 30 == 0)) && steps=$(squeue -h --steps -j "$job" -o %j) && [[ -z ${ended:-} && $steps != *launcher* ]] && break
    cat <&3; sleep 1
done
cat <&3
read -r status next 2>/dev/null <"$files/result" || { echo "torchft-plus: the launcher's step has failed."; status=1 next=; }
[ -n "${ended:-}" ] && exit "$status"  # SLURM has cancelled or requeued the job.
if ((status == 1 || status > 128)) && [[ $(squeue -h -j "$job" -t RUNNING -O PreemptTime) = *[0-9]* ]]; then
    scontrol requeue "$job"  # The run has stopped within the grace time of a preemption.
elif [ -e "$files/retry" ]; then
    scontrol requeue "$job"  # The groups could form no usable quorum.
elif [ -n "$next" ]; then
    env $next sbatch --export=ALL --job-name="$title" --dependency=afterany:"$job" "$0" && exit 0
fi
exit "$status"
"""

TWO_JOBS = r"""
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
"""
