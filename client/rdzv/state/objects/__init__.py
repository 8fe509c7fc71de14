"""Observe what a training changes in the objects that it reaches, and put that into the objects of another process.

reach.py    which members of an object belong to the training, and which to its process
statics.py  state in the script's classes and modules; uses.py finds the global objects that its code reads
setups.py   what a process sets up when it first needs it; flags.py shows which flags may guard that
contents.py the content of buffers, queues and tables
columns.py  the insides of the items of long containers; digests.py notices their changes, and those of tables
rows.py     recognises those items in another process
graph.py    names all objects at the beginning, and captures what has changed since
nodes.py    notices changes of containers and attributes
watch.py    notices changes of tensors
sweep.py    spreads large comparisons over the steps
codec.py    new values as data, with tables.py; decoding.py makes them again
"""
