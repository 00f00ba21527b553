# shellcheck shell=bash
# Submits, lists and cancels the Slurm jobs of a run's parts, on a login node (engines/slurm.py).

declare part # set by select_part in folders.sh

# squeue for this user's Slurm jobs.
own_queue() {
    squeue --noheader --user "$(id -un)" "$@"
}

# submit_job JOB_NAME STAMP [SECRET_NAME...]
# Submits the script on standard input, unless a Slurm job with this name is in the queue.
submit_job() {
    local job_name=$1 stamp=$2
    shift 2
    if [ -n "$(own_queue --name "$job_name")" ]; then
        return 0
    fi
    # sbatch would store this machine's environment, with the secrets, in Slurm's files.
    unset -v ATOLL_PART "$@"
    cd "$part" && : >ended && : >state.json && echo "$stamp" >stamp && sbatch
}

# Prints STATE|REASON|NAME for each of this user's Slurm jobs.
list_jobs() {
    if ! own_queue --format '%T|%r|%j'; then
        echo 'there is no Slurm there, or it is down: name a login node' >&2
        return 1
    fi
}

# cancel_job JOB_NAME TIMEOUT_S
# Cancels a Slurm job, and waits until it has left the queue.
cancel_job() {
    local job_name=$1 timeout_s=$2 queued
    scancel --user "$(id -un)" --name "$job_name" || return
    while true; do
        queued=$(own_queue --name "$job_name") || return
        if [ -z "$queued" ]; then
            return 0
        elif ((SECONDS >= timeout_s)); then
            echo "its job hasn't ended yet"
            return 1
        fi
        sleep 1
    done
}
