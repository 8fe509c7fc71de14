"""A server as far as a launcher can tell: it has a child, and runs until it gets a signal or an order.

It writes its arguments and variables to NODE-ROUND.json. The order `service-NODE` has an exit code.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

directory, node = Path(os.environ["HARNESS_DIR"]), os.environ["HARNESS_NODE"]
subprocess.Popen(["sleep", "3600"], start_new_session=True)
print("engine: loading the weights", flush=True)
hidden = directory / f".{node}"
hidden.write_text(json.dumps({"args": sys.argv[1:], "env": dict(os.environ)}))
hidden.rename(directory / f"{node}-{os.environ['RENDEZVOUSD_ROUND']}.json")
order = directory / "orders" / f"service-{node}"
while not order.exists():
    time.sleep(0.02)
code = int(order.read_text())
order.unlink()
print("engine: last words", file=sys.stderr)
sys.exit(code)
