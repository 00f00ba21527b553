#!/usr/bin/env bash
# One learner as a Slurm job. Just before the time limit, it sends its remaining work and requeues itself. On
# preemption, Slurm requeues it. When the run is over, or after `scancel`, it exits for good.
#
#   sbatch --job-name=site-a --time=8:00:00 --gres=gpu:8 island.sbatch run.invite
#
#SBATCH --nodes=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@90
set -u

# One process per GPU; together they form one learner. To use your own script instead of `-m atoll learner`,
# have it join with leave_on=(signal.SIGTERM,).
export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
torchrun --standalone --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" --max-restarts=9 \
    -m atoll learner --invite "$1" --name "$SLURM_JOB_NAME" &
island=$!

# `scancel` sends SIGTERM too, so only the warning about the time limit may requeue the job.
told=
trap 'told=time; kill -TERM "$island"' USR1
trap 'told=stop; kill -TERM "$island"' TERM
wait "$island"
code=$?
[ "$told" ] && wait "$island"
[ "$told" = time ] && exec scontrol requeue "$SLURM_JOB_ID"
exit "$code"
