"""A worker without torch. It notes its start, prints MEGABYTES of log lines after SIGWINCH, and exits.

worker.py MEGABYTES EVENTS_FILE
"""

import os
import signal
import sys
import time

LIFE_S = 900

signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGWINCH})
key = "{MASTER_ADDR}:{MASTER_PORT} {TORCHELASTIC_RESTART_COUNT}".format_map(os.environ)
event = {"t": time.time(), "rank": int(os.environ["RANK"]), "world": int(os.environ["WORLD_SIZE"]), "pid": os.getpid()}
with open(sys.argv[2], "ab", buffering=0) as file:
    file.write(f"{event | {'world_key': key}}\n".replace("'", '"').encode())
signal.sigtimedwait({signal.SIGWINCH}, LIFE_S)
lines = b"".join(b"step %d: loss %.6f, %s\n" % (step, 1 / step, b"tokens " * (step % 21)) for step in range(1, 501))
for _ in range(int(float(sys.argv[1]) * 1e6 / len(lines))):
    sys.stdout.buffer.write(lines)
