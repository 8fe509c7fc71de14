"""All that runs in `rdzvrun`. The backend for torchrun uses parts of it.

cli/         options, as flags, variables and keys of --rdzv-conf
agent/       the decisions of a node. Pure
launcher/    executes them, and reports what happens
connection/  the stream to the daemon
hosting/     a daemon that this node hosts
processes/   the launcher's side of keeper, spawner, zygote and store server
output/      console and log files
wrap/        --wrap: runs another tool's command, and starts launchers for it
"""
