"""What each release has stored, and what the last one has promised.

`python -m tests.releases.record VERSION` writes the folder of a release, once.

Each stored format has its version in one place. Data without one has version 1.

a job and its store           `format` and `version` in the key `head`
a job's history               `version` in the key `state`
a job's timeline              `version` in the key `state`
cordons                       the key `formats/cordons/version`
a daemon's folder             the file `format` of each job, and the first line of each state file
a daemon's state.db           SQLite's `user_version`
the account of an ended job   the name of its key
the record of a hosted job    the ending of its file's name
a daemon that moves           `vN,` at the start of `hint`, the key `tenure/leader/version`, and `version` in `ended`
the event log                 `version` in each line
a file of `state.save()`      its key `rdzv.State`
a rescue or a snapshot        a key in each file; in a bucket, `version` in the manifest of each shard
.rdzv-runs, rdzv_batch.json   `version` in each file
.NAME.rdzv-saves              the same
rdzv_size.json                the same
our part of a trainer's save  none, because its keys are only added. It is `rdzv` in Trainer's `stateful_callbacks`, and
                              `RendezvousCallback` in Lightning's `callbacks`; see rdzv.integrations.training
rdzv_requested, rdzv_kept     none. Their names count, and the first one must have the real path of its folder
hosts file, token file        the comment in the first line
a bucket's index, all marks   none, because only their names count
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tarfile
from pathlib import Path

from rdzv.node.cli.command import EntryPoint

HERE = Path(__file__).parent
RELEASES = [f"0.{number}" for number in range(1, 14)]
LAST = RELEASES[-1]
# Of the releases whose programs the tests run: the oldest one that is served, and the last one.
COMMITS = {"0.13": "79e0562e"}
# The chart of this release has an etcd without TLS, whose data an upgrade keeps.
PLAIN_ETCD = {"0.12": "3b93aaad"}
TRAININGS = HERE / "trainings.py"
# Stands for the folder of the recording in the JSON files of a training.
FOLDER = b"@FOLDER@"
# The kinds of requeued.py. Their job runs train.py in KIND/run, and has this RENDEZVOUSD_LINEAGE.
REQUEUED = ("loop_before", "loop_tail", "loop_epoch", "loop_sharded", "point_sharded", "lightning_sharded")
SINCE_0_9 = ("loop_stream", "loop_gap", "trainer_gap")  # further kinds of requeued.py
SINCE_0_10 = ("folds_apart",)
JOB = "released"
LINEAGE = "@LINEAGE@"  # stands for `lineage_of` in JSON files and their names


def check_out(version, directory):
    """Extract a release, and return the environment in which its programs run. Raises CalledProcessError."""
    directory.mkdir(exist_ok=True)
    commit = (COMMITS | PLAIN_ETCD)[version]
    archive = subprocess.run(["git", "archive", commit], cwd=HERE.parents[1], capture_output=True, check=True)
    subprocess.run(["tar", "--extract", f"--directory={directory}"], input=archive.stdout, check=True)
    # Release 0.12 reads its version from the metadata, and would find that of the installed package.
    (metadata := directory / f"rendezvousd-{version}.0.dist-info").mkdir(exist_ok=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: rendezvousd\nVersion: {version}.0\n")
    return {"PYTHONPATH": f"{directory}:{directory / 'client'}", "PYTHONSAFEPATH": "1"}


def assert_anonymous(path, data):
    """A recorded file must name neither this machine nor its user."""
    names = map(os.fsencode, (HERE.parents[1], sys.prefix, f"{Path.home()}/", socket.gethostname()))
    assert not [name for name in names if len(name) > 4 and name in data], f"{path} names this machine"


def restore_folder(version, directory):
    """Write the folder of the release's `--backend=folder`. A file has one character for each byte."""
    for name, content in json.loads((HERE / version / "folder.json").read_text())["entries"].items():
        if content is None:
            (directory / name).mkdir(mode=0o700, parents=True)
        else:
            (directory / name).write_bytes(content.encode("latin-1"))
            (directory / name).chmod(0o600)


def etcd_keys(version):
    """Return the keys and values that the release wrote. The file has one character for each byte."""
    found = json.loads((HERE / version / "etcd.json").read_text())
    return {key.encode("latin-1"): value.encode("latin-1") for key, value in found.items()}


def variables_of(kind, mode):
    """Return the environment of a requeued training. The path of its rescue point is outside of its folder."""
    place = {"PET_RESCUE_DIR": "rescues"} if kind == "point_sharded" else {}
    interval = {"PET_RESCUE_INTERVAL": "60"} if kind.endswith("_gap") else {}
    return {"KIND": kind, "MODE": mode, "RENDEZVOUSD_LINEAGE": JOB, **place, **interval}


def lineage_of(kind, directory):
    """Return the lineage of a requeued training, which depends on its folder."""
    return EntryPoint("script", "train.py", ()).lineage(JOB, str(directory / kind / "run"))


def arithmetic():
    """Return numbers that show how this CPU and this torch round."""
    import torch

    rows = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    normal = torch.nn.functional.batch_norm(rows, None, None, training=True)
    return [torch.__version__, torch.backends.cpu.get_cpu_capability(), (normal.T @ rows @ rows[:4, :3]).tolist()]


def unpack_training(version, kind, directory):
    """Write the output folder of one of the release's trainings. A rescue is chosen by the times of its files too."""
    lineage = lineage_of(kind, directory)
    with tarfile.open(HERE / version / "trainings" / f"{kind}.tar.xz") as archive:
        for member in archive:
            path, data = directory / member.name.replace(LINEAGE, lineage), archive.extractfile(member).read()
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data.replace(FOLDER, bytes(directory)).replace(LINEAGE.encode(), lineage.encode()))
            for it in (path, path.parent):
                os.utime(it, ns=(int(member.pax_headers["RDZV.mtime_ns"]),) * 2)


def results(kind, directory):
    """Return the steps and the last values of each rank of a resumed training."""
    return [json.loads((directory / f"{kind}-{rank}.json").read_text()) for rank in (0, 1)]
