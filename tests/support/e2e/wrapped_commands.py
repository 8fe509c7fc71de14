"""Commands for --wrap."""

from __future__ import annotations

import shlex
import sys

from tests.support.e2e.harness import RDZVRUN, STAND_IN

PYTHON, TRAIN = shlex.quote(sys.executable), shlex.join(STAND_IN)
TORCHRUN = shlex.quote(str(RDZVRUN.with_name("torchrun")))
# Like LLaMA-Factory: it dies of SIGTERM, kills its child after Ctrl-C, and exits with 1 after any failure.
PARENT = f"{PYTHON} -c 'import subprocess, sys; subprocess.run(sys.argv[1:], check=True)'"
