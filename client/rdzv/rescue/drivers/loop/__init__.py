"""A hand-written loop with `rdzv.epochs()` and `rdzv.batches()`.

A *point* is the beginning of an iteration that follows an update. The state is copied there, and the next round begins
there. No step is replayed, and none makes a collective of ours in the script's process group.

calls.py      the two iterators, and which training they belong to
loop.py       its adapter: the epochs and passes of one training, and its points
way_back.py   brings it back to a point
place.py      where a point is, and whether the script has loaded a later state; pure
saved_counts.py  how far its iterators were at the script's checkpoints
steps.py      notices its forward passes and updates
points.py     its `Run`: agrees on each point with the other ranks, and stores it, in a thread
channel.py    that thread, and its own process group
declared.py   the models and optimizers of its `rdzv.State`
released.py   resumes from a rescue of release 0.5
"""
