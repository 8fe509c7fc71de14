"""Make garbage collections rare in the processes that tests start.

Collections during imports and at the exit are a quarter of the time of a short process with torch.
"""

import atexit
import gc

gc.set_threshold(200_000)
atexit.register(gc.freeze)
