#!/bin/bash
# Train for longer than one job of Slurm may run. Submit it with: sbatch requeue.sbatch
#
# Five minutes before the end of the time limit the workers stop, and the job goes back into the queue. It also goes back
# if it is preempted or the infrastructure has failed, and not if the training has failed. Your script must then load its
# newest checkpoint. To lose no step, let it save when rdzv.should_stop() asks for that, or add the experimental --rescue
# (docs/clusters/slurm.md).
# Change the #SBATCH lines, and `train.py` below.

#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append

# ELASTIC: with a smaller number, the job trains on after the loss of a node. That can change its global batch, and
# shards of a fixed size go back to the last checkpoint: see docs/rescue/sharded-models.md.
min_nodes=$SLURM_NNODES
max_requeues=100 # then something else is wrong
bad_hosts=$PWD/bad-hosts # the next attempt excludes them: docs/clusters/bad-hosts.md

# Any node can host the rendezvous. All nodes must share this folder, which also keeps other users out.
folder=$PWD/.rendezvous
head_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)

# Slurm lets a user change the excluded nodes only while the job is pending, and replaces the whole list.
requeue() {
  local added=slurm-$SLURM_JOB_ID.excluded own usable bad
  [ -s "$added" ] || grep -qs '^[^#]' "$bad_hosts" || { scontrol requeue "$SLURM_JOB_ID"; return; }
  touch "$added"
  own=$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%x)
  [ -z "$own" ] || own=$(scontrol show hostnames "$own" | grep -vxFf "$added")
  usable=$(sinfo --noheader --Node --partition="$SLURM_JOB_PARTITION" --format=%N | grep -vxF "$own")
  bad=$(grep -ixFf <(tr -d '\r' <"$bad_hosts" | awk '{print $1; sub(/[.].*/, "", $1); print $1}') <<<"$usable")
  if (($(wc -w <<<"$usable") - $(wc -w <<<"$bad") < SLURM_NNODES)); then
    echo "the hosts in $bad_hosts are not excluded, because too few others are left"
    bad=
  fi
  echo "$bad" >"$added"
  trap '' TERM # the requeue ends this script
  scontrol requeue "$SLURM_JOB_ID" &&
    scontrol update JobId="$SLURM_JOB_ID" ExcNodeList="$(xargs <<<"$own $bad" | tr ' ' ,)"
}

stopped=
trap 'stopped=yes; kill -USR1 "$srun"' USR1 # srun passes it on to rdzvrun on every node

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
  --rdzv-endpoint="file://$folder" --outcome-file="$outcome" --bad-hosts-file="$bad_hosts" \
  --log-line-prefix-template="[\${hostname}:\${rank}] " \
  --drain-signals=USR1,TERM --drain-grace=240 \
  train.py &
srun=$!
wait "$srun"
code=$?
while kill -0 "$srun" 2>/dev/null; do # the signal has interrupted `wait`
  wait "$srun"
  code=$?
done

if [ -s "$outcome" ]; then
  code=$(cat "$outcome")
elif [ "$stopped" ]; then
  code=93
fi
# scancel sends TERM too, and a cancelled job must not come back.
[ "$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%T)" != COMPLETING ] || exit "$code"
case $code in
  91 | 93) [ "${SLURM_RESTART_COUNT:-0}" -ge "$max_requeues" ] || requeue ;;
esac
exit "$code"
