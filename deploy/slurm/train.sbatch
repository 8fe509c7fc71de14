#!/bin/bash
# Train on several nodes, and go on when a worker or a node dies. Submit it with: sbatch train.sbatch
#
# Change the #SBATCH lines, and `train.py` below. docs/slurm.md explains the rest.

#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --no-kill
#SBATCH --open-mode=append

min_nodes=1 # the training waits while it has fewer nodes than this

# The launcher on the first node hosts the rendezvous. Only nodes with this token can join.
head_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
port=$((20000 + SLURM_JOB_ID % 12000))
RENDEZVOUSD_TOKEN=$(openssl rand -hex 16)
export RENDEZVOUSD_TOKEN

outcome=slurm-$SLURM_JOB_ID.outcome
rm -f "$outcome"

# This script and srun die with the first node, and with --no-kill Slurm would keep the allocation until its time limit.
# So three other nodes watch. They requeue the job, or end it if the training is over or requeueing is not allowed.
# shellcheck disable=SC2016
srun --overlap --gres=none --no-kill --kill-on-bad-exit=0 --wait=0 bash -c '
  trap "" USR1
  while ((SLURM_NODEID >= 1 && SLURM_NODEID <= 3)); do
    sleep 60
    nodes=$(squeue --noheader --jobs="$SLURM_JOB_ID" --states=RUNNING --format=%N) && [ "$nodes" ] || continue
    names=$(scontrol show hostnames "$nodes") && ! grep -qxF "$1" <<<"$names" || continue
    case $(cat "$2") in "" | 91 | 93) scontrol requeue "$SLURM_JOB_ID" && exit ;; esac
    scancel --state=RUNNING "$SLURM_JOB_ID"
  done' watch "${SLURMD_NODENAME:-$head_node}" "$outcome" >/dev/null 2>&1 &

srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="$SLURM_CPUS_PER_TASK" \
  rdzvrun --nnodes="$min_nodes:$SLURM_NNODES" --nproc-per-node=auto --max-restarts=3 \
  --rdzv-endpoint="$head_node:$port" --outcome-file="$outcome" --drain-grace=240 \
  train.py
code=$?

# srun fails if it has lost a node, even if the others have finished the training.
exit "$(cat "$outcome" 2>/dev/null || echo "$code")"
