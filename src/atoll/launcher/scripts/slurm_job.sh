#!/bin/bash
# The Slurm job of a part (the syncer or a site). It starts in the part's folder, and runs start.sh
# on each node.
#
#   what happens                                    what the Slurm job does
#   the time limit is near (SIGUSR1)                stops the part in order, and requeues itself
#   `scancel` or a preemption (SIGTERM)             exits. Slurm itself requeues a preempted job
#   the part is done (0), or needs the user (2)     exits with that code
#   the part ends in any other way                  requeues itself, perhaps on other nodes

signal_received=

# Runs start.sh on every node. With "tied", start.sh stops when its standard input is closed.
run_on_all_nodes() {
    # With the job name "bash", Lightning starts its own processes instead of expecting one Slurm
    # task for each GPU.
    # shellcheck disable=SC2016  # each node expands these variables itself
    local on_node='SLURM_JOB_NAME=bash NODE_RANK=$SLURM_NODEID ATOLL_CAN_MOVE=1 \
        exec bash "$PWD/start.sh" tied'
    # When one node has ended, the others get ten minutes, for example to save a model.
    exec srun --kill-on-bad-exit=0 --wait=600 bash -c "$on_node" >&2
}

# srun forwards the end of its input to every node, where start.sh then stops in order.
close_input_of_srun() {
    eval "exec $srun_input>&-"
}

# A signal interrupts `wait`, so wait again until srun has really exited.
wait_for_srun() {
    wait "$srun_pid"
    while [ -n "$signal_received" ] && kill -0 "$srun_pid" 2>/dev/null; do
        wait "$srun_pid"
    done
}

MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -1)
export MASTER_ADDR

# As a coprocess, srun reads its input from a pipe that this script can close.
coproc SRUN { run_on_all_nodes; }
# shellcheck disable=SC2153  # `coproc` sets SRUN_PID
srun_pid=$SRUN_PID
srun_input=${SRUN[1]}
trap 'signal_received=USR1; close_input_of_srun' USR1
trap 'signal_received=TERM' TERM
wait_for_srun

# start.sh leaves its exit code in this file, unless it was killed.
part_code=$(cat ended 2>/dev/null)
if [ "$signal_received" = TERM ]; then
    exit "${part_code:-75}"
elif [ "$part_code" = 0 ] || [ "$part_code" = 2 ]; then
    exit "$part_code"
else
    : >ended
    scontrol requeue "$SLURM_JOB_ID"
fi
