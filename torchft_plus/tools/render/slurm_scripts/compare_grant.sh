# Compares the job's allocation with an option of --for-hosts. slurm.py prints the calls.
#
# shellcheck shell=bash

granted() {  # OPTION WANTED GRANTED. WANTED may be a list. A later start is not judged, because an administrator may have moved it.
    [[ -z $3 || ,${2,,}, = *,"${3,,}",* || -n ${SLURM_RESTART_COUNT:-} ]] && return
    echo "torchft-plus: this script was printed with --for-hosts=$1=$2, but the job has $1=$3. The groups and the launcher" \
        "share this job, so sbatch's arguments and SBATCH_ variables apply to both. To place the launcher separately, print" \
        "the script with --for-launcher=$1=..., or with --two-jobs. If the groups may use $3, name that in --for-hosts." >&2
    return 1
}
