"""Which daemon leads, and what it does during its term.

arbiter.py           the interface of what decides the election
etcd_arbiter.py      etcd as the arbiter
election.py          the election in etcd
folder_arbiter.py    a shared folder as the arbiter
leadership.py        the term of an elected daemon
tenure.py            what a daemon that moves between nodes adds to its term
local_term.py        the term of a daemon with the local backend
kept_history.py      stores the histories of jobs for the next leader
timeline_records.py  the records of their timelines
make_account.py      makes the account of a job that is over
kept_accounts.py     stores those accounts
"""
