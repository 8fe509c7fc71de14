"""Whole simulated clusters: `python -m tests.sim.world`. The tests of each part are in its own folder."""
