"""What a release leaves in a user's state folder: the files of a daemon with the default backend, and a launcher's end.

state/          state.db, and the `.live` mark of a job with a store
state.json      what the release shows of the ended jobs after a restart on these files, and the scope of that store
launcher.json   the record of a launcher of `--hosts`
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

from google.protobuf.json_format import MessageToDict

from rendezvousd.common import aio
from rendezvousd.v1 import store_pb2
from tests.releases import HERE, assert_anonymous
from tests.support.daemon import daemon
from tests.support.etcd import until
from tests.support.ports import free_port
from tests.support.wire.calls import call
from tests.support.wire.ctl import Rdzvctl, started
from tests.support.wire.node import cast

FAILS = "echo 'ValueError: sample 80 is corrupt ✗' >&2; exit 3"
# The daemon keeps only the account of the first one, because a later job takes its room.
ENDED = {
    "account": ("--max-restarts=1", "--no-python", "sh", "-c", FAILS),
    "streak": ("--max-restarts=5", "--no-python", "sh", "-c", FAILS),
    "chaos": ("--max-restarts=1", "--chaos=kill-worker=1s", "--no-python", "sleep", "600"),
}
LASTING = ("uid", "state", "explain", "round", "restarts_used", "exit_code", "alerts", "ended_unix_s")
JOB = {"run_id": "a/b", "key": "a/b", "place": "head:29400", "script": "/train.py", "digest": "1"}
END = {"code": 91, "unix_s": 1.5, "is_outcome": True, "why": "ü", "program": "digest", "was_collected": True}
WRITE_END = f"""
import shutil, sys
from rdzv.node.ssh.host_files import HostFiles
from rdzv.node.ssh.protocol import CommandJob, LauncherEnd
files = HostFiles(job := CommandJob(**{JOB!r}), "node")
files.write_end(LauncherEnd(job=job, **{END!r}))
shutil.copy(files.record, sys.argv[1])
"""


def folder_of(listen):
    name = f"{socket.gethostname()}_{listen.partition(':')[2]}"
    return Path(os.environ["XDG_STATE_HOME"], "rendezvousd", "daemons", name)


def story(endpoint, run_id):
    """Return the facts of an ended job that do not depend on the time."""
    ctl = Rdzvctl(endpoint)
    status = json.loads(ctl.run("status", run_id, "-o", "json").out)
    events = map(json.loads, ctl.run("events", run_id, "-o", "json").out.splitlines())
    return {
        "status": {key: status[key] for key in LASTING},
        "events": [[event["text"], event["by"]] for event in events],
        "logs": ctl.run("logs", run_id).out,
    }


async def _leave_live_job(served):
    async with cast(served.endpoint) as make:
        first = make("live", "a", "1")
        await first.open()  # it is sent away until the oldest job has made room
        await until(lambda: "account" not in [job.run_id for job in call(served.endpoint, "Operator/ListJobs").jobs])
        await started(node := make("live", "b", "1"))
        scope = store_pb2.Scope(run_id="live", job_uid=node.desired_state.job_uid)
        call(served.endpoint, "Store/Set", scope=scope, key="best/ü", value=bytes(range(256)))
        call(served.endpoint, "Operator/Cordon", host="gpu-7", reason="Xid 79")
        await asyncio.sleep(3)  # histories and marks are written once a second
        served.process.kill()
    return MessageToDict(scope)


def record(version, directory):
    """The environment must be that of the release."""
    os.environ["XDG_STATE_HOME"] = str(directory / "state")
    target, listen = HERE / version, f"127.0.0.1:{free_port()}"
    with daemon(directory, "--max-jobs=3", listen=listen, forked=False) as served:
        for run_id, words in ENDED.items():
            options = (f"--rdzv-endpoint={listen}", f"--rdzv-id={run_id}", "--node-name=a", "--log-dir=logs")
            assert subprocess.call([sys.executable, "-m", "rdzv.run", *options, *words], cwd=directory)
        scope = aio.run(_leave_live_job(served))
    shutil.copytree(folder_of(listen), target / "state", ignore=shutil.ignore_patterns("*-journal"))
    with daemon(directory, listen=listen, forked=False):
        stories = {run_id: story(listen, run_id) for run_id in ENDED}
    shown = {"unix_s": time.time(), "scope": scope, "ended": stories}
    (target / "state.json").write_text(json.dumps(shown, indent=1) + "\n")
    subprocess.run([sys.executable, "-c", WRITE_END, target / "launcher.json"], check=True)
    for path in (target / "state").iterdir():
        assert_anonymous(path, path.read_bytes())
