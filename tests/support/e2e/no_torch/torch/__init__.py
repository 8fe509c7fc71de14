"""Stands in for torch in the store server and the zygote of jobs whose workers need none.

This halves the cost of a node.
"""

import os
import sys
from types import SimpleNamespace

with open("/proc/self/cmdline") as file:  # a zygote has the sys.argv of its workers
    is_zygote = "zygote.py" in file.read()
if not is_zygote and not sys.argv[0].endswith("store_server.py") and "IMPORTS_STAND_IN" not in os.environ:
    # The importer may catch the error, so the harness looks for this file.
    with open(os.path.join(os.environ["HARNESS_DIR"], "needs-torch"), "a") as file:
        print(sys.argv, file=file)
    raise ImportError("this test is marked torch(False)")


def __getattr__(name):
    if name == "default_generator":  # each fork of a zygote seeds it
        return SimpleNamespace(seed=lambda: 0)
    if name == "backends":  # a fork with another number of threads than its zygote needs these two
        return SimpleNamespace(mkl=SimpleNamespace(is_available=lambda: False))
    if name == "set_num_threads":
        return lambda count: None
    raise AttributeError(f"{name}: this test is marked torch(False)")
