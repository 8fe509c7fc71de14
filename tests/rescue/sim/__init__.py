"""Saved steps in simulated jobs."""
