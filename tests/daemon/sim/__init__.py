"""The daemon's core and engine in simulated time."""
