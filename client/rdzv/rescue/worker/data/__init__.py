"""Let the data of a training go on where it was.

ways.py                chooses how a source gets back to its position, and compares the marks of its batches; pure
way_back.py            moves it there, checks its next batch, and repairs a wrong position
resumable_iterable.py  one pass over a source, with the three ways to skip
reading_on.py          reads an iterator on from the item to which the script has advanced it
source_parts.py        the counters and generators with which that has begun
read_ahead.py          reads a source again that has threads
reading_time.py        estimates how long reading again would take
script_iterators.py    counts the items that the script takes with `next()`; cursors.py finds their place
new_generators.py      describes how to make a generator again
loader_restart.py      begins the loaders inside such an iterator again
samplers.py            saves the epoch and the generator of a DataLoader's samplers
draws.py               the random numbers of an IterableDataset that is read again
trainer_data.py        reads what a data set and its collator have changed, at the moments that a trainer needs
processes.py           the same with `num_workers`, and their random state. loader_process.py runs in these processes
first_shuffle.py       counts a shuffle in the first load of such a process as a change
forks.py               the data set that those were forked with
batch_marks.py         the fingerprint of a step's input

It may import the identity and all parts below it in rdzv.rescue.

Limits:

- A wrong position is repaired only for batches on the CPU or from a sampler, and only if `iter()` or a generator
  function can begin the source again. A stream on a GPU, or Lightning's loader with random augmentation, gets a
  warning. Any other source sends the job back to its checkpoint.
- A step may make an iterator with `iter()` of an object from before the loop, and the first step may call a generator
  function. A DataLoader that a step makes and keeps is not carried.
- The estimate of the time to read a stream again is too low if the loader's processes wait for storage.
"""
