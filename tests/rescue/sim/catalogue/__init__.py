"""Jobs with the real launcher, mover, search and places, on real files. test_catalogue.py has the invariants.

storage.py    each host's view of the files, and the faults
hosts.py      a host with its launcher and its mover
ranks.py      the ranks of a round, which run in turns
jobs.py       a job: its rounds, its script, and the checks
histories.py  the jobs of each history

The daemon is left out, time is simulated, and a tensor is a hash of its run, its training and its step.
"""
