"""One forking interpreter for each driver."""

import os
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

from tests.support.paths import ROOT, python_path

HERE = Path(__file__).parent
# Libraries read these when they are imported.
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "GRPC_VERBOSITY": "ERROR",
    "GRPC_DNS_RESOLVER": "native",
    "HF_HUB_OFFLINE": "1",
    "PYTHONPATH": python_path(ROOT),
}
TOOLS = (
    "rdzv.run",
    "rdzv.node.launcher.*",
    "rdzv.rescue.storage.mover.main",
    "rendezvousd.cli",
    "rendezvousd.app.process",
    "uvloop",
)
_WORKER = (
    *("torch._dynamo", "torch.distributed.fsdp", "torch.distributed.checkpoint.state_dict", "safetensors.torch"),
    *("torch.distributed.algorithms.ddp_comm_hooks", "torchdata.stateful_dataloader", "tabulate"),
    *("rdzv.rescue.worker.*", "rdzv.rescue.observer.*", "rdzv.state.*", "rdzv.api.rescuing"),
    "tests.lives.worker.probe",
)
SCRIPTS = {
    "loop": _WORKER,
    "trainer": (*_WORKER, "transformers.trainer", "rdzv.rescue.frameworks.transformers.rescue"),
    "lightning": (*_WORKER, "pytorch_lightning", "rdzv.rescue.frameworks.lightning.rescue"),
}


class Interpreters(ExitStack):
    """Starts the servers when they are first needed. At the end of its scope, they kill all that they have forked."""

    def __init__(self):
        super().__init__()
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="pythons-")))
        self._lock = threading.Lock()

    def python(self, driver):
        """Return the path of an interpreter with the imports of this driver."""
        path = self._folder / driver
        tools = self._folder / "tools"
        with self._lock:
            if not tools.exists():
                self._serve(tools, TOOLS)
            if not path.exists():
                self._serve(path.with_suffix(".scripts"), SCRIPTS[driver])
                path.with_suffix(".tools").symlink_to(tools)
                # A file that this process has written may be busy in the fork of another thread.
                source = f"#!{os.path.realpath(sys.executable)} -IS\n{(HERE / 'proxy.py').read_text()}"
                subprocess.run(["tee", path], input=source, text=True, stdout=subprocess.DEVNULL, check=True)
                path.chmod(0o755)
                subprocess.run([path, os.devnull], check=True)  # the imports must not count as a job's silence
        return str(path)

    def _serve(self, path, modules):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(str(path))
            listener.listen()
            server = subprocess.Popen(
                [sys.executable, HERE / "server.py", str(listener.fileno()), *modules],
                env=os.environ | VARIABLES,
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
        self.enter_context(server)
