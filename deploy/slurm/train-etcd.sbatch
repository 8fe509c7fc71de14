#!/bin/bash
# Train with the daemons of your site: two or more that share an etcd. deploy/systemd starts them.
# Submit it with: sbatch train-etcd.sbatch
#
# No port is needed on the compute nodes, and operators see all jobs in one place: `rdzvctl jobs`. Change the #SBATCH
# lines, the daemons' names and your token's file, and `train.py` below.
#
# After a failure, your script must load its own checkpoint. On spot nodes, or on hundreds of nodes, consider adding the
# experimental --rescue (docs/rescue/costs.md).

#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --open-mode=append

# ELASTIC: with a smaller number, the job trains on after the loss of a node. That can change its global batch, and
# shards of a fixed size go back to the last checkpoint: see docs/rescue/sharded-models.md.
min_nodes=$SLURM_NNODES
daemons=head-1:29400,head-2:29400
export RENDEZVOUSD_TOKEN_FILE="$HOME/.rendezvousd-token"

head_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
outcome=slurm-$SLURM_JOB_ID.outcome
rm -f "$outcome"

# This script and srun die with the first node, and with --no-kill Slurm would keep the allocation until its time limit.
# So three other nodes watch. When their own launcher has ended too, they end the job, or requeue it if the training is
# not over. Each node writes its own output file, because the training may outlive srun.
# shellcheck disable=SC2016
srun --overlap --gres=none --no-kill --kill-on-bad-exit=0 --wait=0 bash -c '
  trap "" USR1
  while ((SLURM_NODEID >= 1 && SLURM_NODEID <= 3)); do
    sleep 60
    nodes=$(squeue --noheader --jobs="$SLURM_JOB_ID" --states=RUNNING --format=%N) && [ "$nodes" ] || continue
    names=$(scontrol show hostnames "$nodes") && ! grep -qxF "$1" <<<"$names" || continue
    scontrol listpids "$SLURM_JOB_ID" | while read -r pid _; do cat "/proc/$pid/comm"; done | grep -qx rdzvrun && continue
    case $(cat "$2") in "" | 91 | 93) scontrol requeue "$SLURM_JOB_ID" && exit ;; esac
    scancel --state=RUNNING "$SLURM_JOB_ID"
  done' watch "${SLURMD_NODENAME:-$head_node}" "$outcome" >/dev/null 2>&1 &

srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="$SLURM_CPUS_PER_TASK" \
  --output=slurm-%j-%N.out --open-mode=append \
  rdzvrun --nnodes="$min_nodes:$SLURM_NNODES" --nproc-per-node=auto --max-restarts=3 \
  --rdzv-endpoint="$daemons" --outcome-file="$outcome" --drain-grace=240 \
  --log-line-prefix-template="[\${hostname}:\${rank}] " \
  train.py
code=$?

# srun fails if it has lost a node, even if the others have finished the training.
exit "$(cat "$outcome" 2>/dev/null || echo "$code")"
