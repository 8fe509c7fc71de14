"""A worker's end of its sockets to the launcher. The launcher imports this too, so it needs no kind of recovery.

link.py         one socket, and the thread that reads it
rounds_link.py  the messages of `--recovery=inprocess`, and the end of a broken round

It imports no torch.
"""
