"""What runs inside each Python of a command under `rdzvrun --wrap`. rdzv.node.wrap has the other side.

This may be any Python of the host, so these files use only the syntax and library of Python 3.7.

site/         the folder on PYTHONPATH. Its sitecustomize.py registers this directory as the package `_rdzv_wrapped`
variables.py  how the wrapper's settings reach these processes
finder.py     replaces one function when torch's or DeepSpeed's launcher is imported
stand_ins.py  the functions that take their place
launch.py     runs our launcher as a child
"""
