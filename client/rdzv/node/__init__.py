"""All that runs in `rdzvrun`. The backend for torchrun uses parts of it.

cli/         options, as flags, variables and keys of --rdzv-conf
agent/       the decisions of a node. Pure
launcher/    executes them, and reports what happens
connection/  the stream to the daemon
hosting/     a daemon that this node hosts
processes/   the launcher's side of keeper, spawner, zygote and store server
schedulers/  what we know of Slurm, Kubernetes and the others
output/      console and log files
ssh/         --hosts: runs the daemon, and starts a launcher on each host
wrap/        --wrap: runs another tool's command, and starts launchers for it
self_test/   --self-test: checks the GPUs and the network
messages.py  the lines that a launcher prints without an order of its agent

A worker dies, file by file:

1. `bare/spawner.py` reaps the worker, `agent/failures/classify.py` makes a failure of its end, and
   `connection/session.py` sends the report.
2. `rendezvousd/engine/actor.py` passes it to the daemon's core, where `core/membership/breaking.py` breaks the
   round. `core/failures/ruling.py` decides its cost.
3. Each node stops its workers, and offers a new bootstrap store. `core/membership/sealing.py` fixes the nodes and
   ranks of the next round.
4. `bare/zygote.py` forks the new workers.
"""
