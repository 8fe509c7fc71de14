"""The decisions of a launcher. Pure: no I/O, no clock, no randomness.

The launcher and the torchrun backend call `step.step` with each fact, and run the orders that it returns. Start with
membership/, which is the node's protocol. It imports no other folder.

membership/           join, heartbeat and lease, offer, seat, start and stop of a round, drain, leave and exit
failures/             the policy for failures: their kinds, the first failure, back-off, bad hosts, health checks
diagnosis/            hangs, stalls, alerts, and the explanations of failures and of network faults
rescue/               the rules of `--rescue`
persistence/          what a node returns to a daemon without memory
work/                 the script's own checkpoints, busy workers, and lost steps
inprocess/            workers that outlive their round, or start without one
preload/              when learned imports and the compile cache are turned off
console/              which lines and events people get, and when

These join the folders:

step.py               applies one fact, and then the rules
settle.py             the order of the rules, in phases
replies.py            applies a reply of the daemon, or its absence
round_facts.py        applies the facts about one round's workers
rounds.py             begins and ends a round, with what the other folders prepare or delay
report.py             builds the node's report
urgency.py            decides whether a changed report is sent at once

The values:

state.py              Agent: the state of all folders
config.py             the constant settings
facts.py              the input of `step`
orders.py             its output
model.py              the daemon's desired state, and the node's report
hardware_readings.py  what the launcher reads of GPUs and ports
messages.py           the texts of the agent's lines
line_kinds.py         what a line is about
"""
