"""The version of torch that the tests and their workers have."""

import importlib.metadata

TORCH = tuple(map(int, importlib.metadata.version("torch").split(".")[:2]))
