"""A hand-written loop with `rdzv.epochs()` and `rdzv.batches()`, as a `Framework` of rdzv.rescue.training. Private.

calls.py       the two iterators, and which training they belong to
loop.py        one training: its epochs and passes, and where it resumes
steps.py       when its steps begin and end, and the replayed step
step.py        what a rescue knows of its step
declared.py    the values of its `rdzv.State`
optimizers.py  several optimizers as one
passes.py      one pass over its batches, which can begin in the middle
samplers.py    what decides the order of a DataLoader
signs.py       notices updates, evaluations and loaders in the script's code
tail.py        notices what the script changes after an update
notices.py     names what a rescue cannot restore
"""
