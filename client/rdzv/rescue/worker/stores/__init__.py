"""Where the last finished step of a training is kept.

survivor/  in the training's own tensors, which a survivor writes at the failure
slots/     in the launcher's memory, with a copy in each step
store.py   the interface of both
gpu.py     copies from a GPU on which the training may wait in a collective for ever

The stores do not import each other. They may import the check and all parts below it in rdzv.rescue.
"""
