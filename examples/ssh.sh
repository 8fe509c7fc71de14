#!/bin/sh
# Train on hosts that you reach with ssh, without a scheduler. See docs/clusters/ssh.md.
#
#     examples/ssh.sh node-a,node-b --nproc-per-node=8 --max-restarts=3 train.py

hosts=$1
shift
exec rdzvrun --hosts="$hosts" ${PORT:+"--master-port=$PORT"} "$@"
