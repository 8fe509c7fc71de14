"""The training that a cell runs. It is the same script with and without --rescue."""
