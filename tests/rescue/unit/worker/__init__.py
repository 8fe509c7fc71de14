"""`rdzvrun --rescue` in a worker."""
