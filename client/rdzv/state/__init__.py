"""One description of a training's state, for both kinds of recovery: rdzv.rescue and rdzv.inprocess.

What the state is:

declared_values.py  the values of an `rdzv.State`, and `rdzv.PerRank`; declared.py has their earlier names
values.py         read, copy, encode, compare and fill one value
plain.py          a small value as plain data, which a file can have without pickled code
tensors.py        the elements of a tensor
shards.py         a tensor as a part of a whole; a replica is the part that covers it
modules.py        the tensors and modes of modules, and the groups of optimizers
generators.py     the random state of torch, Python and numpy, and each kind of generator that a script may make
accelerators.py   the devices that torch does not call `cuda`
finite.py         whether tensors are finite
layer_attributes.py  the numbers and flags of layers, for `rounds()` and `state.save()`
policy.py         which packages have state, and the limits of depth and size

When it may be read:

guard.py          whether an update is in progress, and the lock that keeps the next one from beginning
updates.py        the moment at which an optimizer begins to change parameters
changes.py        notices changes of tensors that are too large to be copied in each step
snapshot.py       a finished step
nccl.py           whether the results of all collectives are complete

How it gets to others:

exchange.py       gives each rank the small state of all ranks
meanwhile.py      lets ranks wait for a transfer without one long collective

clock.py          the CPU time of a thread, without its waits for a GPU
errors.py         Refused

errors.py, guard.py and meanwhile.py need no torch.

It may import rdzv.compat and the small modules of a worker, but no kind of recovery.
"""
