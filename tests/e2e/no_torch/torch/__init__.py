"""Stands in for torch in the store server of jobs whose workers use no store. This halves the cost of a node."""

import os
import sys

if not sys.argv[0].endswith("store_server.py"):
    # The importer may catch the error, so the harness looks for this file.
    with open(os.path.join(os.environ["HARNESS_DIR"], "needs-torch"), "a") as file:
        print(sys.argv, file=file)
    raise ImportError("this test is marked torch(False)")
