"""The decisions of a launcher. Pure: no I/O, no clock, no randomness.

step.py        (agent, fact, now) → (agent, orders)
round_facts.py the part of it for facts about workers
rules.py       what has to be done after every fact
state.py       Agent: the state of one node
model.py       values: the daemon's desired state, the node's report, the worker group
facts.py       what can happen
orders.py      what the launcher has to do
survivors.py   which workers live on in the next round
agreed_stop.py drains, and what a signal means during one
lease.py       how long workers may run without a daemon
messages.py    all console lines and exit texts
exit_codes.py  exit codes that the launcher chooses itself
"""
