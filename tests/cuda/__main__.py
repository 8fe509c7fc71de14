"""Run a command on a host with eight stand-in GPUs: `python -m tests.cuda rdzvrun --nproc-per-node=2 train.py`.

With `--kernels` before the command, its kernels compute, so it may be any program.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cuda.host import Host
from tests.support.paths import python_path

command = sys.argv[1:]
env = dict(os.environ)
if command[0] == "--kernels":
    del command[0]
    env["PYTHONPATH"] = python_path(Path(__file__).with_name("site"))
with tempfile.TemporaryDirectory() as fabric:
    sys.exit(subprocess.call(command, env=env | Host(Path(fabric), cuda=True).env))
