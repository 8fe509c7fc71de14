"""The daemon and the launchers of one submission."""

import contextlib
import os
import signal
import subprocess
import time

import grpc
import psutil

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.lives.history import Statement

RDZVRUN = "import sys; from rdzv.run import main; sys.exit(main())"
GET_JOB = "/rendezvousd.v1.Operator/GetJob"
POLL_S = 0.1
SETTLE_S = 1.0  # for the copies and votes of the last step
ANSWER_S = 60


class Cluster(contextlib.ExitStack):
    """At the end of its scope, it kills all its processes."""

    def __init__(self, python, environ, directory, log, run_id):
        super().__init__()
        self._python = python
        self._environ = environ
        self._directory = directory
        self._log = log
        self._run_id = run_id
        self.launchers = {}
        self._endpoint = self._start_daemon()

    def _start(self, arguments, log, variables, **options):
        with log.open("ab") as output:
            process = subprocess.Popen(
                [self._python, *arguments],
                cwd=self._directory,
                env=self._environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                **options,
            )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def _start_daemon(self):
        reader, writer = os.pipe()
        log = self._log.with_suffix(".daemon")
        self._start(["-m", "rendezvousd", "--listen=127.0.0.1:0", f"--ready-fd={writer}"], log, {}, pass_fds=[writer])
        os.close(writer)
        with open(reader) as ready:
            endpoint = ready.readline().strip()
        assert endpoint, log.read_text()
        return endpoint

    def launch(self, arguments):
        """Start one more node."""
        node = f"node-{len(self.launchers)}"
        note_pid = f"import os, pathlib; pathlib.Path({str(self._pid_file(node))!r}).write_text(str(os.getpid()))"
        options = [f"--rdzv-endpoint={self._endpoint}", f"--node-name={node}"]
        command = ["-c", f"{note_pid}; {RDZVRUN}", *options, *arguments]
        self.launchers = self.launchers | {node: self._start(command, self._log, {"LIFE_NODE": node})}
        return node

    def _pid_file(self, node):
        return self._log.with_suffix(f".{node}.pid")

    def living(self):
        return [node for node, process in self.launchers.items() if process.poll() is None]

    def signal_launcher(self, node, number):
        self.launchers[node].send_signal(number)

    def signal_hosts(self, nodes, number):
        """Signal all processes of these nodes. Those of a killed host get no time to notice each other's end."""
        processes = []
        for node in nodes:
            with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError):
                launcher = psutil.Process(int(self._pid_file(node).read_text()))
                processes += [launcher, *launcher.children(recursive=True)]
        for sent in (signal.SIGSTOP, number) if number == signal.SIGKILL else (number,):
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(sent)

    def _views(self):
        """Yield the daemon's view of the job again and again, while its round runs."""
        deadline = time.monotonic() + ANSWER_S
        with grpc.insecure_channel(self._endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
            get_job = channel.unary_unary(GET_JOB, pb.GetJobRequest.SerializeToString, pb.JobView.FromString)
            while time.monotonic() < deadline:
                view = get_job(pb.GetJobRequest(run_id=self._run_id), timeout=ANSWER_S)
                if not view.world_size:
                    return
                yield view
                time.sleep(POLL_S)

    def wait_for_spare(self, name):
        for view in self._views():
            if any(node.node_name == name and node.state == "spare" for node in view.nodes):
                return

    def statement(self):
        """Return what the job states while its workers wait, from a report that has had time to notice their step."""
        time.sleep(SETTLE_S)
        settled_at = time.monotonic()
        for view in self._views():
            if view.nodes[0].silent_ms / 1000 + 2 * POLL_S < time.monotonic() - settled_at:
                return _statement(view.nodes[0].progress)
        return Statement()


def _statement(progress):
    if not progress.HasField("risk"):
        return Statement()
    worker, host = (None if loss.to_checkpoint else loss.steps for loss in (progress.risk.worker, progress.risk.host))
    written_step = progress.snapshots.in_folder if progress.HasField("snapshots") else None
    return Statement(worker, host, written_step, progress.snapshots.in_memory)
