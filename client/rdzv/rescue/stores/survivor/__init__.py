"""The store that needs no memory: the last step stays in the training's tensors, and a survivor writes it at a failure.

All ranks must have the same large tensors, as with DDP. It may import all that rdzv.rescue.stores may.
"""
