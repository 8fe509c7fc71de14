"""An interpreter that starts in milliseconds with its imports done, because imports are most of a short job's cost.

interpreters.py  makes such interpreters
proxy.py         is the program that a parent starts in the place of Python
server.py        has the imports, and forks the process that runs the command
"""
