"""The policy for failures: why a round broke, what that costs, and which hosts are bad.

A broken round:

precedence.py    which evidence names the root cause
root_cause.py    fixes the root cause, and applies its ruling
ruling.py        whether the round uses a restart, which nodes sit out, and whether the job ends
culprits.py      which nodes are to blame
health.py        what failed health checks add to a cause
peers.py         nodes that cannot reach each other
bad_numbers.py   gradients that are not finite, and replicas that differ
late_seats.py    a worker that fails in its set-up, without a seat
pauses.py        refunds the restart of a hang that was only a long pause
giving_up.py     fails a job after its join timeout, or after too many short rounds

Several broken rounds:

streak.py        what a job remembers of them
verdicts.py      updates that after each round, and decides how the next one is tried
outages.py       failures in a row that the job waits out
recurring.py     an error that comes at the same step on several hosts
typos.py         a mistake in the script's source

Silent nodes:

silence.py       a member keeps its seat after its lease
silence_wait.py  how long the round waits for it

Bad hosts:

ledger.py        the faults of a job's hosts
round_faults.py  enters a broken round in the ledger
unfit.py         enters a node that keeps failing its health checks
standing.py      whether the faults of one host make it suspected or bad
bad_hosts.py     keeps those standings up to date, and announces them
spares.py        which nodes give their seats to spares

state.py         `Job.failures`
"""
