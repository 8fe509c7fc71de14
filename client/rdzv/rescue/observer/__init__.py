"""Observe what a program changes in the objects that it reaches, and put that into the objects of another process.

    watch = Watch(follow)
    watch.add(roots)                   both processes make the same objects, and then call this
    data = watch.capture(is_audit=...) what has changed since; `watch.large()` has the tensors that it only names
    left = watch.restore(data)         in the other process. Fill `left.large`, and call `left.finish()`
    watch.left_out()                   what has changed and is in no capture, or cannot be seen

`DataState` does the same for a data set, `EpochTop` for the results of some lines that run again, `beginning` for the
integers that no step changes, and `SanityChanges` for assignments that precede it. `detached`, `attached`
and `unpacked` turn single values into data and back. Others import only the names below, and this package knows
nothing of rescues.

watch.py         the calls
graph.py         names all objects at the beginning, in a walk with the rules of visits.py
reach.py         which kinds of object are followed, and which belong to the process, such as files and locks
variables.py     the variables of running functions, as a root
statics.py       state in classes and modules; uses.py finds the global objects that code reads
setups.py        what a process sets up when it first needs it; flags.py shows which flags may guard that
nodes.py         notices changes of a container or an object; sections.py chooses the nodes that a step looks at
growth.py        carries a growing container by its new tail
tensor_watch.py  notices changes of tensors
aliases.py       finds the tensor that owns the memory of another one, by the addresses of spans.py
array_views.py   the memory of read-only and reversed arrays
blocks.py        joins other tensors again that have overlapped
equals.py        finds the objects that a restore need not replace
loads.py         protects what an iterable has set when it loaded its own state, or was read again
memory.py        reads their elements in slices, and recognises mapped files
contents.py      the content of buffers, queues and tables
columns.py       the insides of the items of long containers; digests.py notices their changes
rows.py          recognises those items in another process
row_probes.py    notices changes of large data in a loader's process
sweep.py         spreads large comparisons over the steps, within the time of allowance.py
data_state.py    the changes of a data set, its collator and its samplers, as bytes
results.py       what the lines between `for epoch` and `for batch` have computed, with results_codec.py
beginning.py     the integers that the objects had before the first step
assignments.py   the changes of Lightning's sanity check
stored_members.py  reads a capture without its objects
former_names.py  finds the modules that an old snapshot names
codec.py         saves a new value of each type, with tables.py for pandas; decoding.py makes it again

rdzv.state.policy has all limits of depth and size, and the lists of packages, such as the loggers that are never saved.
rdzv.state.generators knows the kinds of random number generators.
It may import rdzv.state and rdzv.compat.

The clock limits the comparisons, because counts of objects and bytes do not predict their time. Loaders work ahead of
the training, so their state is observed around each load.

A restore makes copies of these, which no longer share their memory:

- a variable that refers to an old item of a growing list
- old items of a list of more than 64, if they share memory with other tensors that steps have made
- read-only or reversed numpy views of an array that a step has made, unless they are small and have no gaps
- overlapping slices with gaps, of a tensor that the top of an epoch computes and drops
"""

from rdzv.rescue.observer import allowance, beginning
from rdzv.rescue.observer.assignments import SanityChanges
from rdzv.rescue.observer.beginning import is_count, may_name_count
from rdzv.rescue.observer.codec import OVER_SEQUENCES, Uncarried, detached
from rdzv.rescue.observer.data_state import DataState
from rdzv.rescue.observer.decoding import attached, unpacked
from rdzv.rescue.observer.graph import Restoring, spelled
from rdzv.rescue.observer.loads import OwnLoad, OwnReading
from rdzv.rescue.observer.reach import Members, Positioned, added_to, is_iterator
from rdzv.rescue.observer.results import EpochTop
from rdzv.rescue.observer.rows import digest_of, has_digest
from rdzv.rescue.observer.stored_members import Elsewhere, StoredMembers
from rdzv.rescue.observer.variables import (
    Arguments,
    Variables,
    outer_counters,
    outer_items,
    place_in_script,
    script_values,
)
from rdzv.rescue.observer.visits import GraphPart
from rdzv.rescue.observer.watch import LeftOut, Watch
from rdzv.state import policy

__all__ = [  # noqa: RUF022  by subject
    "Watch", "GraphPart", "Restoring", "LeftOut", "Members", "Positioned", "Uncarried", "spelled", "policy",
    "DataState", "EpochTop", "beginning", "SanityChanges", "attached", "detached", "unpacked", "digest_of",
    "outer_items", "script_values",
    "Variables", "Arguments", "outer_counters", "allowance", "has_digest", "OwnLoad", "OwnReading", "is_iterator",
    "OVER_SEQUENCES", "is_count", "may_name_count", "added_to", "place_in_script",
    "StoredMembers", "Elsewhere",
]  # fmt: skip
