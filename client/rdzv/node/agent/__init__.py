"""The decisions of a launcher. Pure: no I/O, no clock, no randomness.

The launcher and the torchrun backend call `step.step` with each fact, and execute the orders that it returns. Start
reading there. The first line of each module names its topic.
"""
