"""Stands in for torch in the store server and the zygote of jobs whose workers need none.

This halves the cost of a node.
"""

import os
import sys

if not any(word.endswith(("store_server.py", "zygote.py")) for word in sys.orig_argv):
    # The importer may catch the error, so the harness looks for this file.
    with open(os.path.join(os.environ["HARNESS_DIR"], "needs-torch"), "a") as file:
        print(sys.argv, file=file)
    raise ImportError("this test is marked torch(False)")
