"""Check each resume: a repeated step must be the one that had run before.

steps.py        records the inputs, the loss and the gradients of each step, and compares those of a repeated step
carried.py      records which other tensors a step changes, such as an average, with the readings of samples.py
differences.py  the parts of a step that can differ, and the causes that fit each; pure
records.py      keeps these numbers in memory that the launcher holds. It needs no torch
inputs.py       names the user's modules and the length of the data, if they differ from the last round's
left_out.py     prints the values that the training changes and no rescue has
stale_steps.py  names a change that was found too late for a saved step

It may import the data and all parts below it in rdzv.rescue.

Only the two steps after a saved one are recorded. Of the carried tensors, the check compares 64 from before the epoch
and 8 newer ones, by 16 elements each, and the values of 4 averages. In a trainer it sees only averages that a hook
writes after the update, and not through `.data`. It sees none if a loop repeats no whole step.
"""
