"""torchtitan under `rdzvrun --rescue`. It has no callback, and nothing here is public."""
