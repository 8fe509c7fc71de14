"""A hand-written loop with `rdzv.epochs()` and `rdzv.batches()`.

A *boundary* is the beginning of an iteration that follows an update. The state is copied there, and the next round
begins there. No step is replayed, and none makes a collective of ours in the script's process group.

calls.py      the two iterators, and which training they belong to
loop.py       its adapter: the epochs and passes of one training, and its boundaries
resumer.py   brings it back to a boundary
place.py      where a boundary is, and whether the script has loaded a later state; pure
saved_counts.py  how far its iterators were at the script's checkpoints
steps.py      notices its forward passes and updates
boundaries.py     its `Run`: agrees on each boundary with the other ranks, and stores it, in a thread
channel.py    that thread, and its own process group
declared.py   the models and optimizers of its `rdzv.State`
released.py   resumes from a rescue of release 0.5
"""
