"""The exit codes of a launcher, whether it chooses one itself or the daemon does. docs/reference/rdzvrun.md has the
full table.

The numbers have no other common meaning: programs use small ones, sysexits.h has 64 to 78, and shells, `timeout` and
containers use 124 and more. This module imports nothing, because `rdzvrun` needs it before it handles signals.
"""

USAGE = 2
RUN_AGAIN = 91  # the infrastructure failed: the same command may succeed next time
DO_NOT_RUN_AGAIN = 92  # the same command would end the same way, or an operator ended the job
DRAINED = 93  # an operator took this node out of the job, or its host is taken away
BAD_NUMBERS = 94  # the gradients of a step were not finite, also when it was tried again
