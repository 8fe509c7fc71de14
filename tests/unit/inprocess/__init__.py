"""Recovery inside the process."""
