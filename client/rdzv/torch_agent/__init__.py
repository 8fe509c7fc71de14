"""A node whose workers belong to torch's own agent instead of rdzvrun.

    torch's agent ──next_rendezvous, num_nodes_waiting, store──→ Handler ──→ Node (a thread) ──→ TorchNode ──→ daemon

handler.py          torch's RendezvousHandler, which its agent calls
agent_store.py      the store in which torch's agents exchange ranks, answered from the daemon's assignment
thread.py           calls from the agent's thread into the thread with the daemon connection
driver.py           the node: executes the orders of rdzv.node.agent, without its own workers
session_process.py  the daemon connection, in a separate process without torch
bootstrap.py        the bootstrap stores
parameters.py       describes the node by torch's parameters and our keys
torch_internals.py  values that torch's launcher does not pass to a handler
exits.py            how the node's end is reported to torch or to the user
"""

BACKEND = "rendezvousd"  # the entry point's name, and the value of --rdzv-backend
