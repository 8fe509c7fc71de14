"""Let the data of a training go on where it was.

resumable_iterable.py  skips the batches that a loop has trained, or loads the state of its loader
script_iterators.py    counts and skips the items that the script takes with `next()`; cursors.py finds their place
loader_restart.py      begins the loaders inside such an iterator again
samplers.py            saves the epoch and the generator of a DataLoader's samplers
draws.py               the random numbers of an IterableDataset that is read again
trainer_data.py        reads what a data set and its collator have changed, at the moments that a trainer needs
processes.py           the same with `num_workers`, and their random state. loader_process.py runs in these processes
forks.py               the data set that those were forked with
batch_marks.py         the fingerprint of a step's input

It may import the identity and all parts below it in rdzv.rescue.
"""
