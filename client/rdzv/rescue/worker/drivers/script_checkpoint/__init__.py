"""The driver for `rdzv.rescue_point()`: a rescue in the format of the script's checkpoint, which its own code loads.

driver.py        follows the loop from one rescue point to the next
whole.py         a checkpoint that one survivor writes; formats.py makes its content from the call's arguments
checks.py        turns the rescue off if the ranks have different weights or optimizer states
checkpoint.py    whether a rescue may replace the script's own checkpoint file
outbox.py        copies it to nodes that share no folder
sharded.py       a checkpoint of a sharded model; rdzv.integrations has its two kinds
offer.py         finds its snapshot in the next round, before the script looks for a checkpoint
joint_save.py    lets all ranks write one checkpoint in a drain
continuation.py  whether the script continues from its rescue; pure

It may import all of rdzv.rescue except the driver for loops.
"""
