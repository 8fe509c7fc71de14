"""The store that needs no memory: the last step stays in the training's tensors, and a survivor writes it at a failure.

store.py  holds the step, and decides whether its write is worth the time. rdzv.rescue.worker.files.writer writes it

All ranks must have the same large tensors, as with DDP. It may import all that rdzv.rescue.worker.stores may.

The weights change only in the optimizer's update, so a lock around the update is enough. Before each update the ranks
exchange their small state, so that any survivor has that of all. No survivor writes to a bucket.
"""
