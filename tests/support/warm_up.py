"""Compile the modules that the tests import, and fill the caches that parallel tests would all fill at once.

pip would compile every installed module, which takes longer than the rest of the installation.
"""

import contextlib
import importlib
import subprocess
import sys

from hypothesis import find, strategies

# Collecting the tests does not import these.
MODULES = (
    "rendezvousd.app.process",
    "rdzv.node.launcher.launcher",
    "sklearn.datasets",
    "transformers.trainer",
    "pytorch_lightning",
    "torch._dynamo",
    "torch.distributed.fsdp",
    "torch.distributed.checkpoint.state_dict",
)
# Each of many forked cases would import these again.
OF_FORKED_CASES = (
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.profiler._cupti_monitor",
    "torch.utils.serialization",
    "torchdata.stateful_dataloader",
    "transformers.trainer",
    "pytorch_lightning",
    "rdzv.api.rescuing",
    "rdzv.declared",
    "rdzv.rescue.worker.drivers.trainer.run",
)


def warm_up_process():
    """Prepare the parent of the forked cases."""
    for name in OF_FORKED_CASES:
        with contextlib.suppress(ImportError):  # conda's environments have fewer packages
            importlib.import_module(name)
    sys.modules["torch"].set_num_threads(1)  # as in a worker. Beside other tests, more take ten times as long


def main():
    """Go on after errors, because the tests report them better. A failed import is printed."""
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    imports = ";".join(f"import {name}" for name in MODULES)
    with subprocess.Popen([sys.executable, "-W", "ignore", "-c", imports]):
        find(strategies.text(), bool)  # the tables of Unicode
        subprocess.run([sys.executable, "-m", "pytest", "--collect-only"], check=False, **quiet)


if __name__ == "__main__":
    main()
