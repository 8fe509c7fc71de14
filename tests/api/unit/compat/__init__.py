"""The private names of torch, and the functions that depend on the version of CPython."""
