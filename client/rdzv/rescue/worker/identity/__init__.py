"""The facts by which rdzv.rescue.storage.core decides which earlier training a new one continues.

fingerprints.py  which settings, data, weights and script text count, as short texts. Each adapter adds its options
loop_items.py    the items of the `for` statements around it
clock.py         which digits in such an item are a time stamp
splits.py        the subsets of its data
record.py        NAME.json, with what the next round must know of a training
proofs.py        notices that a checkpoint was replaced
deletion.py      notices that its output folder was deleted

Of rdzv.rescue it may import only the files and the parts below them.

If a script skips the first of two like trainings, and a disk has lost the record of that one, the second starts afresh
with a line, because it could be the first.
"""
