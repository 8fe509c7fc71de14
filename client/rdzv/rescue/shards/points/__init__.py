"""`rdzv.rescue_point()` for a sharded model. The script's own call to load a checkpoint gets the snapshot.

points.py  follows the loop from one rescue point to the next
offer.py   finds the snapshot in the next round, before the script looks for a checkpoint
"""
