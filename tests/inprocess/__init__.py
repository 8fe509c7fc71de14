"""Recovery inside the process, and the state of a training."""
