#!/bin/bash
# Train on a fixed number of nodes, and ask for one more when a host is bad or lost. Submit it with: sbatch spare.sbatch
#
# The sound nodes keep their allocation, and wait up to an hour for the new one. That is a second job of Slurm, which runs
# this script too. To outlive the first node, add the watchers of train.sbatch. Change the #SBATCH lines, and `train.py`.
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
#SBATCH --no-requeue
#SBATCH --time=24:00:00

# A spare has the id and the size of the first job as its arguments.
export FIRST_JOB=${1:-$SLURM_JOB_ID}
export NODES=${2:-$SLURM_NNODES}
export RENDEZVOUSD_LINEAGE=slurm-$FIRST_JOB
outcome=slurm-$FIRST_JOB.outcome
[ "$1" ] || cp "$0" "slurm-$FIRST_JOB.sbatch"
[ ! -s "$outcome" ] || exit 0 # the training is over

# Each host that is bad, may be bad, stays silent or was lost gets one spare.
# shellcheck disable=SC2016
ask_for_spare='
  for host in $(echo "$RENDEZVOUSD_EVENT_HOST" | tr , " "); do
    grep -qsxF "$host" "slurm-$FIRST_JOB.replaced" && continue
    echo "$host" >>"slurm-$FIRST_JOB.replaced"
    avoid=$({ squeue --noheader --jobs="$FIRST_JOB" --format=%N,%x; cat "slurm-$FIRST_JOB.replaced"; } | paste -sd,)
    env -u SLURM_NTASKS -u SLURM_NPROCS -u SLURM_CPU_BIND \
      sbatch --job-name="spare-$FIRST_JOB" --nodes=1 --exclude="$avoid" --partition="$SLURM_JOB_PARTITION" \
      ${SLURM_JOB_ACCOUNT:+"--account=$SLURM_JOB_ACCOUNT"} ${SLURM_JOB_QOS:+"--qos=$SLURM_JOB_QOS"} \
      "slurm-$FIRST_JOB.sbatch" "$FIRST_JOB" "$NODES"
  done'

srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="$SLURM_CPUS_PER_TASK" --output=slurm-%j-%N.out \
  env PET_RDZV_CONF="submission=$FIRST_JOB,join_timeout=3600" \
  rdzvrun --nnodes="$NODES" --nproc-per-node=auto --max-restarts=3 \
  --rdzv-endpoint="file://$PWD/.rendezvous" --rdzv-id="$FIRST_JOB" --outcome-file="$outcome" \
  --log-line-prefix-template="[\${hostname}:\${rank}] " \
  --compile-cache="$PWD/.compiled" --bad-hosts-file=bad-hosts --on-event="$ask_for_spare" \
  train.py
code=$?

if [ -s "$outcome" ]; then
  code=$(cat "$outcome")
  scancel --name="spare-$FIRST_JOB" --state=PENDING
fi
exit "$code"
