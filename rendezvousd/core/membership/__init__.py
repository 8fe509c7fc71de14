"""The rendezvous protocol: which nodes are in a job, and when they form a round with which ranks.

A node joins with its first report, and is ready when it has no workers and offers a new bootstrap store. When enough
nodes are ready, the daemon seals a round and assigns ranks. A failure, a lost node or a leave breaks the round. All
members then stop their workers and offer again.

This package imports no other folder. They give it plain values, as arguments or in fields of `Job` and `Node`.

Read these in order, after the fields of `Job` in core/job.py:

node.py          what a node reports, and what the job keeps of it
report.py        the steps that take a report into its job
admit.py         a new node joins, or is refused
counts.py        whether a node is ready, and how many are
waits.py         what the next round waits for
sealing.py       it is sealed
seating.py       which nodes get its seats
ranks.py         which ranks they get
member_ends.py   a member reports that its workers have failed or ended
breaking.py      the round breaks
lease_math.py    the interval of heartbeats, and the length of a lease
node_loss.py     a lease expires, or a node misses a deadline
leaves.py        a node leaves for good
ending.py        the job ends, and its nodes exit

When a daemon or all nodes disappear:

recover.py       a daemon without memory learns the running round from its nodes
all_lost.py      a job is kept when all its nodes are lost
worker_lease.py  no round begins while the workers of an unreachable node may live

What a round may need besides `min_nodes`:

shape.py         which sizes it may have
segments.py      groups of nodes from one domain, with consecutive ranks
lineup.py        the roles and the services that it must have
services.py      members without ranks
readiness.py     whether those are ready
fitness.py       which failed health checks keep a node from a seat

Values, to look up:

job_spec.py      the options that all nodes of a job share
state.py         seats, counts, waits and the end of a job
cause.py         why a round broke
host.py          the key of a host, and why a node sits out
command.py       what a node runs
census.py        how many nodes run each script
"""
