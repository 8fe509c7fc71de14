"""Observe what a training changes in the objects that it reaches, and put that into the objects of another process.

reach.py    which members of an object belong to the training, and which to its process
statics.py  state in the script's classes and modules
contents.py the items of buffers, queues and long containers
graph.py    names all objects at the beginning, and captures what has changed since
nodes.py    notices changes of containers and attributes
watch.py    notices changes of tensors
codec.py    new values as data; decoding.py makes them again
"""
