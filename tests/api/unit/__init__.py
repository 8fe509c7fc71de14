"""The calls of a script that have one module each in `rdzv`."""
