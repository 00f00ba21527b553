#!/usr/bin/env bash
# One learner as a Slurm job. Just before the time limit, or on preemption, it sends its remaining work and
# requeues itself. When the run is over, it exits for good.
#
#   sbatch --job-name=site-a --time=8:00:00 --gres=gpu:8 island.sbatch run.invite
#
#SBATCH --nodes=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:TERM@90
set -u

# One process per GPU; together they form one learner. To use your own script instead of `-m atoll learner`,
# have it join with leave_on=(signal.SIGTERM,).
export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
torchrun --standalone --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" --max-restarts=9 \
    -m atoll learner --invite "$1" --name "$SLURM_JOB_NAME" &
island=$!

told=
trap 'told=yes; kill -TERM "$island"' TERM
wait "$island"
code=$?
if [ "$told" ]; then
    wait "$island"
    exec scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
