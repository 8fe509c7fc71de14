"""The connection of a node to the daemon.

driver.py        NodeDriver: the agent with its session and timer, shared by rdzvrun and the torchrun backend
agent_config.py  the settings of the agent, from the options
session.py       one Join stream at a time, to one of the endpoints
convert.py       conversion between the agent's values and messages
tracebacks.py    sends only the failures that may be a root cause, and each text once
leader_watch.py  follows a daemon that moves
candidacy.py     when this node starts a daemon after the leader is lost. Pure
split_brain.py   refuses daemons that do not share a backend
tls_check.py     looks for a problem with TLS
worker_token.py  the file with the workers' token
"""
