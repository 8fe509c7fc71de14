"""All that a worker uses of torch, CPython and other libraries, although they do not promise it.

Private names, frames, bytecode, ctypes and the garbage collector belong here, behind small functions with plain
results. Their callers make the decisions. A new version of torch or Python should need changes only in this folder.
It imports nothing else of rdzv.

These need torch:

torch_private.py    tensors, modules, process groups and DDP
loader_private.py   the DataLoader
fsdp.py             flat parameters and gathered weights

These need only the standard library:

loaded_torch.py     torch, for code that must not import it
group_timeouts.py   the timeouts of process groups, for --collective-timeout
tuned_kernels.py    the paths in the autotuners of a cached graph
precompiled_header.py  Inductor's C++ header, which a cached graph does not need
library_private.py  multiprocessing, queue, datasets, pandas and Megatron
frames.py           running functions and their variables
bytecode.py         what a function reads and assigns
liveness.py         which variables a later line can read
branches.py         which lines depend on the test of a flag
heap.py             the garbage collector, reference counts and C structures
dict_versions.py    whether any of many dictionaries has changed
native.py           raw memory, and functions of C libraries
audit.py            an audit hook that can be switched off
hand_over.py        when a thread or a pool has got its work
signals.py          a quick look at the handler of a signal
patching.py         replaces a method, and takes that back
debug_log.py        the loggers that --log-level=debug turns on
swallowed.py        logs the errors that a process ignores, with their places

The private names of a framework are in the private.py of its folder in rdzv.integrations or rdzv.rescue.frameworks.
rdzv.bare runs by path with the standard library alone, so it cannot import this folder. `make lint` checks all this;
pyproject.toml lists the exceptions.

`.ci/run matrix old-torches` runs tests/api/unit/compat/ on the supported versions.
"""
