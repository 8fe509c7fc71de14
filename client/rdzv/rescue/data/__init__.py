"""Let the data of a training go on where it was.

resumable_iterable.py  one pass over an iterable, which can begin in the middle
script_iterators.py    stands for an iterator that the script advances by itself; cursors.py shows how far one is
loader_restart.py      begins the loaders inside such an iterator again
samplers.py            what decides the order of a DataLoader
draws.py               the random numbers of a stream
trainer_data.py        reads what a data set and its collator have changed, at the moments that a trainer needs
processes.py           the same for the processes of a loader, in which loader_process.py runs
forks.py               the data set that those were forked with
batch_marks.py         the fingerprint of a step's input

It may import the identity and all parts below it in rdzv.rescue.
"""
