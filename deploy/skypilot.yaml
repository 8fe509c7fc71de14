# Train on two hosts that SkyPilot rents. In the root of a checkout:
#
#     sky jobs launch deploy/skypilot.yaml --env BUCKET=NAME --secret RENDEZVOUSD_TOKEN=$(openssl rand -hex 16)
#
# Change the resources, and the script in the last line. SkyPilot ends all nodes if one fails, and starts the job again if
# a host is lost, or the exit code says that this helps. The disks of the hosts are gone then, so the snapshots of
# --rescue are in a bucket. SkyPilot creates it, and its name must be unique in the cloud. The task id stays the same
# after a recovery, so the new hosts continue from there. Let your script save its own files below /checkpoints, which
# is the same bucket. For Google Cloud, write `infra: gcp`, `store: gcs`, gs:// and --drain-notices=gcp.

name: train
num_nodes: 2
workdir: .

resources:
  infra: aws
  accelerators: H100:8
  use_spot: true
  job_recovery:
    recover_on_exit_codes: [91, 93]

envs:
  BUCKET: null

file_mounts:
  /checkpoints:
    name: ${BUCKET}
    store: s3
    mode: MOUNT

secrets:
  RENDEZVOUSD_TOKEN: null

setup: pip install '.[torch,demo,bucket]'

run: |
  export RENDEZVOUSD_LINEAGE=$SKYPILOT_TASK_ID
  rdzvrun --rescue --nnodes=$SKYPILOT_NUM_NODES --nproc-per-node=$SKYPILOT_NUM_GPUS_PER_NODE --max-restarts=3 \
    --node-rank=$SKYPILOT_NODE_RANK --master-addr="$(echo "$SKYPILOT_NODE_IPS" | head -n 1)" \
    --rescue-dir="s3://$BUCKET/rescues" --drain-notices=aws --drain-grace=110 \
    --log-line-prefix-template='[${hostname}:${rank}] ' \
    examples/digits.py
