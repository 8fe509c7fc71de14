"""The node's rules for `--recovery=inprocess`. rdzv.inprocess is the worker's part.

state.py       InProcessState: this folder's part of Agent
survivors.py   which workers live on from one round to the next
late_seats.py  starts workers without a round, so that the node joins when they are ready
"""
