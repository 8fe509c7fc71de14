"""The `rdzvrun` process of one node.

launcher.py      executes the agent's orders with real workers and stores
workers.py       prepares the workers of a round, and finds out why one failed
worker_env.py    environment and command line of a worker
oom.py           detects workers that were killed for lack of memory
"""
