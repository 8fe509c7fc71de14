"""`rdzv.join()`: take part in a job without a launcher.

This is an entry point like `rdzv.run`, because it reads rdzvrun's options and starts a launcher. The part that runs in
the worker afterwards is in `rdzv.inprocess.join`.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from functools import partial

from rdzv.inprocess import rounds
from rdzv.inprocess.join import JoinedLink, leave_last_job

# The other process uses this process's sys.path, so it finds the same modules.
_CODE = "import json, sys; sys.path[:] = json.loads(sys.argv.pop()); from rdzv.run import run_joined; run_joined()"


def join(
    endpoint: str,
    run_id: str,
    *,
    slots: int = 1,
    min_nodes: int,
    max_nodes: int | None = None,
    node_name: str | None = None,
    local_addr: str | None = None,
    conf: str = "",
) -> None:
    """Make this process a node with one worker, for the next loop over `rdzv.rounds()`.

        rdzv.join("head:29400", "my-job", min_nodes=2, max_nodes=4)
        for world in rdzv.rounds(state):
            ...

    This is for processes that something else starts, like actors of Ray, or notebooks. A round begins when at least
    `min_nodes` processes are in their loop, with `max_nodes` at most (default: `min_nodes`). `node_name`, `local_addr`
    and `conf` are rdzvrun's options `--node-name`, `--local-addr` and `--rdzv-conf`. `slots` is the number of workers
    of this node. It must be 1, because a process has one rank.

    A second call leaves the first job. Raises ValueError for a wrong value, and RuntimeError if a launcher has started
    this process. If the job ends before this process has left its loop, the loop raises RuntimeError with the
    reason.
    """
    from rdzv.node.cli.options import UsageError, parse

    if slots != 1:
        raise ValueError(f"slots={slots!r}: expected 1, because a process has one rank. Call rdzv.join() in each one")
    argv = [f"--rdzv-endpoint={endpoint}", f"--rdzv-id={run_id}", f"--nnodes={min_nodes}:{max_nodes or min_nodes}"]
    argv += [f"--node-name={node_name}"] if node_name is not None else []
    argv += [f"--local-addr={local_addr}"] if local_addr is not None else []
    argv += [f"--rdzv-conf={conf}"] if conf else []
    argv += ["--recovery=inprocess", "--start-method=exec", "-m", "rdzv.join"]
    leave_last_job()
    try:
        parse(argv, os.environ)
    except UsageError as error:
        raise ValueError(str(error)) from None
    ours, theirs = socket.socketpair()
    with theirs:
        command = [sys.executable, "-c", _CODE, str(theirs.fileno()), str(os.getpid()), *argv, json.dumps(sys.path)]
        launcher = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], start_new_session=True
        )
    rounds.use(partial(JoinedLink, ours.detach(), launcher))
