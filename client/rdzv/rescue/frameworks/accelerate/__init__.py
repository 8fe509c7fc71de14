"""A hand-written loop with an `accelerate.Accelerator`. This folder is private, and imports nothing of Accelerate."""
