"""Where the last finished step of a training is kept.

store.py       what both have in common
at_failure.py  in the training's own tensors, which a survivor writes at the failure
each_step.py   in the launcher's memory, with a copy in each step; rdzv.rescue.stores.slots has its parts
"""
