"""All that a worker uses of torch and CPython, although they do not promise it.

torch_private.py    private names of torch
loader_private.py   those of its DataLoader
"""
