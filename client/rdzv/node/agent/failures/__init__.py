"""The node's policy for failures: what kind each is, when to wait or give up, and whether this host is fit.

state.py          FailureState: this folder's part of Agent
classify.py       turns the end of a worker into a Failure with its kind
first_failure.py  delays a stop until the worker that failed first has ended
no_progress.py    ends a job that fails again and again without a greater step
starts.py         recognises workers that fail at their start
backoff.py        delays the offer of a node whose workers fail at once
verdicts.py       follows the daemon's verdict about the last round, as in an outage
bad_host.py       what a node does if its own host is bad
gate.py           checks the host's health before it offers itself
gate_state.py     the state of those checks
hardware.py       what the readings of GPUs and ports mean
peers.py          tests which nodes this one reaches, for the daemon
"""
