"""The CPU time of a rescue."""
