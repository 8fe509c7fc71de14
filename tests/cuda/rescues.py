"""The options and lines of jobs with --rescue on stand-in GPUs."""

import re

# torch waits a minute for all ranks to dump their Flight Recorders, and takes seconds to find the names in a stack.
QUICK = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100", "TORCH_DISABLE_ADDR2LINE": "1"}


def resumed(node):
    """Return the step, the weights and the loss that the second round has loaded."""
    assert node.ends() == 0
    assert node.printed("round 2")
    return set(re.findall(r"resumes from step (.*)", node.text()))
