"""DeepSpeed under `rdzvrun --rescue`. The integration of a trainer uses it."""
