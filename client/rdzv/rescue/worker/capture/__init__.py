"""Read the state of a training at one moment, with rdzv.rescue.observer. This folder does not know where it is stored.

training_state.py  the objects of a training, and all small state that each step copies, such as the random state
large_state.py     its large tensors, which a store reads later
layer_hooks.py     the script's hooks on layers, which the next round must add by itself

It may import only the budget, saved_step.py and the parts below that in rdzv.rescue, except job.py.
"""
