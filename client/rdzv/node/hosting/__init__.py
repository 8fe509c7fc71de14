"""A daemon that a launcher starts for its job.

host_plan.py       derives from the options when this node hosts the daemon
host_rule.py       decides whether it has to
host.py            the interface that both launchers call, and its factory
hosting.py         hosts a daemon at a fixed endpoint
loopback.py        whether a daemon at localhost is meant for other hosts too
meeting.py         prepares a node for a job whose daemon moves
etcd_or_daemon.py  finds out whether an endpoint names an etcd or a daemon
moving.py          hosts such a daemon when it is this node's turn
own_daemon.py      the daemon's process
daemon_log.py      the daemon's log
record.py          the record that the daemon leaves of the job
"""
