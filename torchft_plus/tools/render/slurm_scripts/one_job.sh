# The batch script of a run in one job.
#
# This script needs only bash outside a container. No srun stays in it, because srun answers scancel by killing its step before
# the save. Nor does it rely on SLURM's list of steps, which a site may hide. It finds the launcher's processes in /proc, and
# the launcher tells it which nodes need a new step. core/launch/backends/slurm_nodes.py describes the files.
#
# shellcheck shell=bash
# shellcheck disable=SC2154  # slurm.py prints the variables above this part.
# shellcheck disable=SC2046,SC2086,SC2206,SC2207  # Lists of nodes, process IDs and variables are split on purpose.
# shellcheck disable=SC2155  # grep's status only says that it has found nothing.
# shellcheck disable=SC2329  # guard runs on other nodes, from the output of declare -f.

name=$job${SLURM_RESTART_COUNT:+-$SLURM_RESTART_COUNT} restarts=${SLURM_RESTART_COUNT:-0} here=$SLURMD_NODENAME
nodes=($(scontrol show hostnames))
mkdir -p -- "$folder" && files=$(mktemp -d -- "$folder/nodes-$name.XXXX") || exit 1
for node in "${nodes[@]}"; do echo "NodeName=$node NodeAddr=$node"; done >"$files/nodes" || exit 1
scontrol --all --oneliner show node "$SLURM_JOB_NODELIST" >>"$files/nodes" 2>/dev/null  # A site may hide the addresses.
touch -- "$files"/{wanted,lost,"launcher-$here.0.log"} && exec 3<"$files/launcher-$here.0.log" 4<"$files/wanted" || exit 1
unset $(compgen -e | grep -E '^(SLURM|SRUN|SQUEUE|SINFO)_' | grep -vxE "$site_variables") signal ended result pid wanted lost
declare -A starts=() starters=() guards=()
trap 'signal=${signal:-USR1}' USR1
trap 'signal=TERM ended=1' TERM
say() { echo "torchft-plus: $*"; }

look() {  # Ask the controller about this job. The state is OVER if this start of it has ended.
    local line count list fields='JobID:|,State:|,RestartCnt:|,PreemptTime:|,Reason:|,NodeList:|'
    line=$(squeue -h --all -t all -j "$job" -O "$fields" | grep "^$job|") || return
    IFS='|' read -r _ state count preempted reason list _ <<<"$line"
    [[ $count -gt $restarts || $state =~ PENDING|COMPLET|CANCEL|FAIL|TIMEOUT|PREEMPT|REQUEUE ]] && state=OVER
    [ "$state" != RUNNING ] || { [ -n "$list" ] && held=$(scontrol show hostnames "$list"); }
} 2>/dev/null
holds() { [[ $'\n'$held$'\n' = *$'\n'$1$'\n'* ]]; }
is_cut_off() { [ "$state" = RUNNING ] && ! holds "$here"; }

guard() {  # Runs on other nodes, and requeues the job if it loses this one. With --no-kill, SLURM does not.
    trap '' USR1 USR2
    trap 'ended=1' TERM
    echo 'torchft-plus: the step has started'
    until [ -n "$ended" ]; do sleep $((10 * $1)) & wait $! && look && is_cut_off && scontrol requeue "$job"; done
    # Some versions kill the script on a node that is set DOWN, and so fail the job. Its dependents wait for this step.
    # Unlike scancel --batch, that follows the loss of a node. Which node it was, a site may hide by now.
    look && [[ $reason =~ JobLaunchFailure|RaisedSignal ]] && job_text=$(SLURM_TIME_FORMAT=%s scontrol show job "$job") &&
        [[ $job_text =~ ResizeTime=([0-9]+).*EndTime=([0-9]+) ]] && ((BASH_REMATCH[2] - BASH_REMATCH[1] < 120)) &&
        scontrol requeue "$job"
}

step() {  # NAME NODE COMMAND. Start a step, wait for its first line, and end its srun.
    local log=$files/$1-$2 line='torchft-plus: the step has started' began=$SECONDS
    local seen=$(grep -c "$line" "$log.0.log")
    setsid srun --jobid="$job" --nodelist="$2" -N1 -n1 --overlap --mpi=none --cpu-bind=none --export=ALL --input=none \
        --job-name="$1" --open-mode=append --output="${log//%/%%}.%t.log" "${@:3}" >>"$log.0.log" 2>&1 &
    disown
    while sleep $((1 + (SECONDS - began) / 10)); [[ $(grep -c "$line" "$log.0.log") -le $seen ]] && ((SECONDS - began < 1800)); do
        kill -0 $! || { [ -e "$files/result" ] || say "the $1's step has not started on $2: see $log.0.log"; return; }
    done
    kill -STOP -- -$! && kill -KILL -- -$!
} 2>/dev/null
is_starting() { [ -n "${starters[$1]}" ] && grep -qx "${starters[$1]}" <<<"$(jobs -rp)"; }
start() {  # NAME NODE COMMAND. Each step may start five times in ten minutes, and at most ten start in a second.
    local at recent=()
    [ -n "$ended" ] || is_starting "$1-$2" && return
    for at in ${starts[$1-$2]}; do ((SECONDS - at < 600)) && recent+=($at); done
    ((${#recent[@]} < 5)) || return
    [ -z "${starts[$1-$2]}" ] || say "the $1's step on $2 has ended or does not answer, so another one starts." \
        $(tail -n 2 "$files/$1-$2.0.log" | grep -o 'error: .*' | tr -d '*?[')
    starts[$1-$2]="${recent[*]} $SECONDS"
    step "$@" &
    starters[$1-$2]=$!
    sleep 0.1 || :
}
start_agent() { start agent "$1" "${srun[@]}" "$python" -m torchft_plus.tools.commands.batch.node "$files" "$1"; }
start_launcher() {
    TORCHFT_PLUS_STEP=$files start launcher "$here" "${srun[@]}" --job-name=launcher "$python" \
        -m torchft_plus.tools.commands.batch.one_job --nodes-folder="$files" --name="$name" "${options[@]}" -- "${run[@]}"
}
keep_guards() {  # STEPS. Keep three, far apart. The list of steps counts only if it shows the launcher's.
    local node others=($(grep -vxF "$here" <<<"$held"))
    local count=${#others[@]} code="$(declare -p job here restarts; declare -f look holds is_cut_off guard); ended= guard"
    for node in "${!guards[@]}"; do
        holds "$node" && [[ $1 != *"launcher $here|"* || $1 = *"guard $node|"* ]] || unset "guards[$node]"
    done
    for node in ${others[0]} ${others[count / 2]} ${others[count ? count - 1 : 0]}; do
        [[ -z ${guards[$node]} && ${#guards[@]} -lt 3 ]] &&
            start guard "$node" bash -c "$code $((count < 3 ? count : 3))" && guards[$node]=1
    done
}
note_lost_nodes() {
    local node gone=$(printf '%s\n' "${nodes[@]}" | grep -vxFf <(echo "$held"))
    [ -n "$gone" ] || return
    nodes=($held)
    { printf '%s|\n' $gone; sinfo -h --all -N -n "$(paste -sd, <<<"$gone")" -o '%N|%E'; } >>"$files/lost"
} 2>/dev/null

marked() { grep -lsxzF "TORCHFT_PLUS_STEP=$files" /proc/[0-9]*/environ | cut -d/ -f3; }
is_launcher() { local title; [ -n "$1" ] && read -r title <"/proc/$1/comm" && [ "$title" = torchft-batch ]; } 2>/dev/null
watch_launcher() {  # Pass on signals and fetch the result, both without room in the folder. Set lost if nothing of it is left.
    local one shown last=$pid
    is_launcher "$pid" || { pid=; for one in $(marked); do is_launcher "$one" && pid=$one; done; }
    lost=
    if [ -n "$pid" ]; then
        [ -z "$signal" ] || kill -"$signal" "$pid"
        read -rd '' shown <"/proc/$pid/cmdline"
        [[ $shown = result=* ]] && result=${shown#*=} && kill -KILL "$pid"
    else
        [ -z "$last" ] || kill -KILL $(marked)
        is_starting "launcher-$here" || [ -n "$(marked)" ] || lost=1
    fi
    [ -n "$result" ] || read -r result <"$files/result"
} 2>/dev/null

held=$(printf '%s\n' "${nodes[@]}") looked=$SECONDS
start_launcher
keep_guards ""
for node in "${nodes[@]}"; do start_agent "$node"; done
while watch_launcher; cat <&3; [[ -z $result && ! ( -n $lost && -n $ended ) ]]; do
    wanted+=" $(cat <&4)"
    [[ $wanted = *[^[:space:]]* ]] || wanted=
    pause=30
    [ -z "$lost$wanted" ] || pause=3
    if [ -z "$ended" ] && ((SECONDS - looked >= pause)) && { looked=$SECONDS; look; }; then
        if [ "$state" = OVER ]; then
            signal=TERM ended=1  # SLURM cannot signal a node that it has given up.
        elif is_cut_off; then
            say "SLURM has taken $here from the job, which is therefore requeued."
            scontrol requeue "$job"
        elif [ "$state" = RUNNING ]; then
            note_lost_nodes
            [ -z "$lost" ] || start_launcher || { say "the launcher's step was lost five times in ten minutes."; break; }
            for node in $wanted; do holds "$node" && start_agent "$node"; done
            wanted=
            keep_guards "$(squeue -h --all --steps -j "$job" -o '%j %N|' 2>/dev/null)"
        fi
    fi
    sleep 1
done

read -r status next <<<"${result:-1}"
[ -n "$result" ] || say "the launcher's step has failed."
[[ -z $result || -e $files/result ]] || say "$files cannot be written, so output may be missing. The run's status is $status."
[ -n "$ended" ] && exit "$status"  # SLURM has cancelled or requeued the job.
if ((status == 1 || status > 128)) && look && { is_cut_off || [[ $state = RUNNING && $preempted = *[0-9]* ]]; }; then
    scontrol requeue "$job"  # The run has stopped because this node was lost, or within the grace time of a preemption.
elif [ -e "$files/retry" ]; then
    scontrol requeue "$job"  # The groups could form no usable quorum.
elif [ -n "$next" ]; then
    env $next sbatch --export=ALL --job-name="$title" --dependency=afterany:"$job" "$0" && exit 0
fi
exit "$status"
