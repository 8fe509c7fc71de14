"""Find out whether workers hang or stall, and explain failures. The daemon compares the findings of all nodes.

state.py        DiagnosisState: this folder's part of Agent
vitals.py       reports the workers' measurements, and prints each alert once
hangs.py        answers the daemon's checks for hangs
stages.py       the table of a worker's stages, with their signs of life, alerts and limits
hang_limits.py  how long a worker may make no progress
pause_watch.py  extends that limit for a pause in which the worker still works
alert_watch.py  when quiet workers get an alert
leaks.py        notices that the node's memory shrinks steadily
symptoms.py     recognises errors that do not name their reason
paths.py        what the checks of the network between workers mean
"""
