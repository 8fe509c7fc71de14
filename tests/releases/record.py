"""Run the daemon of a release on a real etcd, and keep what it stored: `python -m tests.releases.record VERSION`.

etcd.json      all keys after the daemon was killed
jobs.json      its last replies to GetJob, and the scope of the store that was filled
events.jsonl   its --event-log
tokens         the file of its `rdzvctl token create`; these secrets were never in use
folder.json    the same for --backend=folder: its entries, and the replies
state.pt       a file of `State.save`
trainings/     the output folder of each kind in trainings.py, and what the release makes of it;
               also those of requeued.py, and how the recording machine rounds
bucket.tar.xz  see chains.py, also for finished.tar.xz and bad-hosts; this needs root and bindfs
state/         see state_folder.py, also for state.json and launcher.json

It also replaces surface.txt and formats.txt beside this file; see surface.py and formats.py.
"""

from __future__ import annotations

import asyncio
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from google.protobuf.json_format import MessageToDict

from rendezvousd.backends.etcd_client import prefix_end
from rendezvousd.common import aio
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1 import store_pb2
from tests.releases import (
    FOLDER,
    HERE,
    LINEAGE,
    REQUEUED,
    SINCE_0_9,
    SINCE_0_10,
    TRAININGS,
    arithmetic,
    assert_anonymous,
    chains,
    check_out,
    lineage_of,
    results,
    state_folder,
    unpack_training,
    variables_of,
)
from tests.releases.trainings import KINDS, NO_SECOND_ROUND
from tests.support.daemon import daemon
from tests.support.etcd import connected, etcd, until
from tests.support.wire.calls import call
from tests.support.wire.ctl import started
from tests.support.wire.node import cast

FAILURE = pb.Failure(rank=1, local_rank=1, exit_code=3, text="ValueError: loss is nan ✗", likely_secondary=True)
ALL_BYTES = bytes(range(256))
# Pickles have the path of their output folder, so it is the same on each machine.
RECORDING = Path("/tmp/rdzv-release")


async def make_jobs(make, endpoint):
    """Bring jobs into states that use each kind of part. Return the scope of a store."""
    timeouts = pb.Timeouts(last_call_ms=7000, last_call_max_ms=8000, growth_delay_ms=9000, growth_delay_max_ms=11000)
    a, b, spare, removed = (
        make("running", name, "2", slots=2, max_restarts=3, role="trainer", timeouts=timeouts)
        for name in ("a", "b", "spare", "removed")
    )
    await started(a, b)
    await a.hold(pb.FAILED, 0, FAILURE)
    await asyncio.gather(a.stopped(), b.stopped())
    seat, _ = await asyncio.gather(a.assigned(2), b.assigned(2))
    waiting = make("waiting/ü 1", "a", "3:5", topology="rack-1", node_rank=2)
    for node in (spare, removed, waiting):
        await node.open()
        await node.until(lambda state: state.HasField("waiting"))
    call(endpoint, "Operator/RemoveNode", run_id="running", node_name="removed", reason="bad disk")

    failed = make("failed", "a", "1", slots=2)
    await started(failed)
    await failed.hold(pb.FAILED, 0, FAILURE)
    await failed.until(lambda state: state.HasField("ended"))

    fails, leaves, lost = (
        make("broken", name, "3", slots=2, max_restarts=1, on_daemon_loss=1) for name in ("a", "b", "c")
    )
    leaves.state.spec.stop_grace_ms = 600_000
    await started(fails, leaves, lost)
    await fails.hold(pb.FAILED, 0, FAILURE)
    leaves.state.leaving.reason = "SIGTERM"
    await leaves.hold(pb.STOPPING, 1)
    await lost.close()
    return store_pb2.Scope(run_id="running", job_uid=a.desired_state.job_uid, generation=seat.store_generation)


def fill_store(endpoint, scope):
    call(endpoint, "Store/Set", scope=scope, key="best/ü", value=ALL_BYTES)
    call(endpoint, "Store/Set", scope=scope, key="empty", value=b"")
    call(endpoint, "Store/Add", scope=scope, key="epoch", amount=7, op_id="add")
    call(endpoint, "Store/Append", scope=scope, key="log", value=b"one", op_id="append")
    for item in (b"first", b"second", b"third"):
        call(endpoint, "Store/QueuePush", scope=scope, key="work", value=item, op_id=item.decode())
    call(endpoint, "Store/QueuePop", scope=scope, key="work", op_id="pop")


SAVE_STATE = """
import sys, torch, rdzv
model = torch.nn.Linear(2, 1)
torch.nn.init.ones_(model.weight)
model.eval()
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
rdzv.State(model=model, optimizer=optimizer, step=7, seen=rdzv.PerRank([3])).save(sys.argv[1])
"""


async def record_jobs(served):
    """Return the replies of a daemon about its jobs, and kill it."""
    endpoint = served.endpoint
    await until(lambda: call(endpoint, "Rendezvous/GetDaemon").leads)
    async with cast(endpoint) as make:
        scope = await make_jobs(make, endpoint)
        fill_store(endpoint, scope)
        call(endpoint, "Operator/Cordon", host="gpu-7", reason="Xid 79")
        await until(lambda: len(call(endpoint, "Operator/GetJob", run_id="broken").nodes) == 2)
        await asyncio.sleep(3)  # histories are written once a second
        run_ids = [job.run_id for job in call(endpoint, "Operator/ListJobs").jobs]
        views = [call(endpoint, "Operator/GetJob", run_id=run_id) for run_id in run_ids]
        served.process.kill()
    return {"scope": MessageToDict(scope), "jobs": list(map(MessageToDict, views))}


async def record_state(served, cluster):
    jobs = await record_jobs(served)
    async with connected(cluster.access()) as client:
        found = (await client.range(b"/", prefix_end(b"/"))).kvs
    keys = {kv.key.decode("latin-1"): kv.value.decode("latin-1") for kv in found if not kv.key.endswith(b"/leader")}
    return {"etcd.json": keys, "jobs.json": jobs}


def record_folder(directory):
    root = directory / "folder"
    with daemon(directory, "--backend=folder", f"--folder={root}", forked=False) as served:
        jobs = aio.run(record_jobs(served))
    paths = sorted(root.rglob("*"))
    entries = {str(it.relative_to(root)): None if it.is_dir() else it.read_bytes().decode("latin-1") for it in paths}
    return {"entries": entries, **jobs}


def train(mode, directory, kind):
    """Run a job of trainings.py or requeued.py, and return its exit code."""
    options = ("--standalone", "--nproc-per-node=2", "--rescue", "--max-restarts=1", "--start-method=exec")
    command = [sys.executable, "-m", "rdzv.run", *options, f"--no-retry-exit-codes={NO_SECOND_ROUND}"]
    if kind in KINDS:
        with tempfile.TemporaryDirectory() as folder:  # a record has the command, which must not name this checkout
            script = shutil.copy(TRAININGS, folder)
            return subprocess.run([*command, script, mode, directory, kind], cwd=directory, check=False).returncode
    (run := directory / kind / "run").mkdir(parents=True, exist_ok=True)
    shutil.copy(HERE / "requeued.py", run / "train.py")
    env = os.environ | variables_of(kind, mode)
    return subprocess.run([*command, "train.py"], cwd=run, env=env, check=False).returncode


def pack(kind, target):
    """Write an archive of the files of the recording. It names neither this machine nor its user."""
    lineage = lineage_of(kind, RECORDING)
    with tarfile.open(target, "w:xz") as archive:
        for path in sorted(it for it in RECORDING.rglob("*") if it.is_file()):
            data = path.read_bytes()
            if path.suffix in (".json", ".wrote"):
                data = data.replace(bytes(RECORDING), FOLDER).replace(lineage.encode(), LINEAGE.encode())
            assert_anonymous(path, data)
            member = tarfile.TarInfo(str(path.relative_to(RECORDING)).replace(lineage, LINEAGE))
            member.size, member.pax_headers = len(data), {"RDZV.mtime_ns": str(path.stat().st_mtime_ns)}
            archive.addfile(member, io.BytesIO(data))


def record_training(version, kind):
    """Keep the files of a training that was killed, and the result of a later job of the release that resumes it."""
    folder = HERE / version / "trainings"
    folder.mkdir(exist_ok=True)
    RECORDING.mkdir()
    try:
        assert train("record", RECORDING, kind) != 0
        pack(kind, folder / f"{kind}.tar.xz")
    finally:
        shutil.rmtree(RECORDING)
    with tempfile.TemporaryDirectory() as name:
        unpack_training(version, kind, Path(name))
        assert train("resume", Path(name), kind) == 0
        resumed = results(kind, Path(name))
        if kind not in KINDS:
            assert train("calm", calm := Path(name, "calm"), kind) == 0
            assert [it["values"] for it in resumed] == [it["values"] for it in results(kind, calm)]
        (folder / f"{kind}.json").write_text(json.dumps(resumed) + "\n")


def record_stepping_aside(version):
    """Keep the files of a training from which the release has stepped aside, with the record of the cause."""
    RECORDING.mkdir()
    try:
        unpack_training("0.10", "folds_shared", RECORDING)
        assert train("resume", RECORDING, "folds_shared") != 0
        assert list(RECORDING.rglob("*.cause"))
        pack("folds_shared", HERE / version / "trainings" / "folds_shared.tar.xz")
    finally:
        shutil.rmtree(RECORDING)


def main(version):
    folder = HERE / version
    folder.mkdir()
    with tempfile.TemporaryDirectory() as name, etcd(Path(name)) as cluster:
        source = Path(name) / "source"
        os.environ.update(check_out(version, source))
        for token in (["alice", "--roles=operator,reader"], ["team b", "--jobs=run #b-*"]):
            create = ["token", "create", *token, f"--file={folder / 'tokens'}"]
            subprocess.run([sys.executable, "-m", "rdzv.ctl", *create], check=True, stdout=subprocess.DEVNULL)
        options = [
            "--backend=etcd",
            f"--etcd-endpoints={cluster.endpoints[0]}",
            f"--event-log={folder / 'events.jsonl'}",
        ]
        with daemon(Path(name), *options, forked=False) as served:
            for file, content in aio.run(record_state(served, cluster)).items():
                (folder / file).write_text(json.dumps(content, indent=1) + "\n")
        (folder / "folder.json").write_text(json.dumps(record_folder(Path(name)), indent=1) + "\n")
        subprocess.run([sys.executable, "-c", SAVE_STATE, folder / "state.pt"], check=True)
        for kind in (*KINDS, *REQUEUED, *SINCE_0_9, *SINCE_0_10):
            record_training(version, kind)
        (folder / "arithmetic.json").write_text(json.dumps(arithmetic()) + "\n")
        record_stepping_aside(version)
        chains.record(version)
        state_folder.record(version, Path(name))
        for facts in ("surface", "formats"):
            (HERE / f"{facts}.txt").write_bytes(subprocess.check_output([sys.executable, HERE / f"{facts}.py"]))


if __name__ == "__main__":
    main(*sys.argv[1:])
