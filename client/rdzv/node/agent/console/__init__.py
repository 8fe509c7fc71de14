"""Which lines and events people get from a node, and when. ../messages.py has most of the texts.

state.py   Printed: what was printed, so that nothing is repeated
news.py    the daemon comes or goes, a round begins, and the launcher's last line
causes.py  why a round broke
waits.py   why the node waits
events.py  the events for `--on-event`
trace.py   one line for each step, for `--log-level=debug`
"""
