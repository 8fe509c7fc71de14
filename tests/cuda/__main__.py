"""Run a command on a host with eight stand-in GPUs: `python -m tests.cuda rdzvrun --nproc-per-node=2 train.py`."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cuda.host import Host

with tempfile.TemporaryDirectory() as fabric:
    sys.exit(subprocess.call(sys.argv[1:], env={**os.environ, **Host(Path(fabric), cuda=True).env}))
