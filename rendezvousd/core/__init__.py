"""The daemon's decisions, as pure functions of a `Job` and an event. Nothing here has a clock, a socket or a log.

Begin with machine.py, and then read membership/. It imports no other folder.

The modules that put the folders together:

machine.py     `step` applies an event to a job, and `settle` runs all rules in six phases
on_report.py   which rules see the report of a node, and in which order
assignment.py  the desired state that the daemon sends to each node

The folders:

membership/    the protocol: join, heartbeat, leave, rounds and ranks
failures/      the policy for failures: the root cause, restarts, outages, silent nodes and bad hosts
diagnosis/     what is wrong with workers that still run: hangs, stalls, slow ranks, and all alerts
scaling/       planned changes: growth, drains, and what operators set
rescue/        the rules of `--rescue`
identity/      which job a launcher belongs to, by its run id, its user and its script
hosting/       the rules for a daemon that a launcher hosts
persistence/   how a job is stored for the next daemon
store/         the key-value store for workers
status/        what people see of a job: its explanation, history, goodput and notifications

The plain values that all of them import:

job.py         `Job`, the whole state of one job
round.py       `Round`, its last sealed round
work.py        `Work`, what a node reports about its training
events.py      the events that change a job
durability.py  the markers that say which fields outlive a daemon
settings.py    the timeouts and limits, with the reason for each default
errors.py      the reasons for which the daemon declines a request
exit_text.py   how a worker has ended, in words
"""
