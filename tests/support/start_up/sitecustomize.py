"""Set up each Python that the tests start.

Garbage collections are rare, because those during imports and at the exit are a quarter of the time of a short process
with torch.

The exit waits for gloo's threads, as in a worker of rdzvrun. Otherwise torch would sometimes abort the runs that tests
compare ours with: those of torchrun, and of plain Python.
"""

import atexit
import gc
import os
import sys


def _wait_for_gloo():
    """Run the module by its path, because this Python may have another release of rdzv, or none."""
    path = os.path.join(os.path.dirname(__file__), "../../../client/rdzv/bare/gloo_threads.py")
    if "torch.distributed" in sys.modules and os.path.exists(path):
        import runpy

        runpy.run_path(path)["wait_until_idle"]()


gc.set_threshold(200_000)
atexit.register(gc.freeze)
atexit.register(_wait_for_gloo)
