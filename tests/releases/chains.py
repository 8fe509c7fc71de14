"""What a release leaves for the later jobs of a command: a bucket, the mark of a finished chain, and a bad host.

The names in a bucket and that of the mark depend on the job's folder, so they are recorded and read in PLACE.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
from contextlib import contextmanager
from pathlib import Path

from tests.releases import HERE, assert_anonymous, variables_of
from tests.support.exclusive import exclusive

PLACE = Path("/tmp/rdzv-release-chain")
KIND = "loop_sharded"  # of requeued.py
RUN = PLACE / KIND / "run"
OBJECTS = PLACE / "objects"
OPTIONS = ("--standalone", "--nproc-per-node=2", "--rescue")
BAD_HOSTS = {"gpu-7": "GPU 3 is lost (Xid 79)", "gpu-8.example.org": "no fan ✗"}
FILED_AT = 1_798_761_600
FILE_HOSTS = f"""
import sys
from rdzv.node.launcher.events import hosts_file
hosts_file.update(sys.argv[1], {BAD_HOSTS!r}, (), {FILED_AT})
"""


@contextmanager
def new_host():
    """Provide PLACE with the script alone."""
    with exclusive(PLACE.name):
        shutil.rmtree(PLACE, ignore_errors=True)
        RUN.mkdir(parents=True)
        try:
            shutil.copy(HERE / "requeued.py", RUN / "train.py")
            yield
        finally:
            shutil.rmtree(PLACE)


@contextmanager
def mounted_bucket():
    """Yield a mount of OBJECTS that cannot rename. It gets the same objects as a bucket at a URL."""
    mount = PLACE / "mount"
    mount.mkdir()
    OBJECTS.mkdir(exist_ok=True)
    subprocess.run(["bindfs", "--rename-deny", OBJECTS, mount], check=True)
    try:
        yield mount
    finally:
        subprocess.run(["umount", "--lazy", mount], check=True)


def unpack(version, name):
    with tarfile.open(HERE / version / f"{name}.tar.xz") as archive:
        for member in archive:
            path = PLACE / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())


def _pack(version, name, paths):
    assert paths, f"the release has left no {name}"
    with tarfile.open(HERE / version / f"{name}.tar.xz", "w:xz") as archive:
        for path in sorted([RUN / "train.py", *paths]):
            assert_anonymous(path, path.read_bytes())
            member = tarfile.TarInfo(str(path.relative_to(PLACE)))
            member.size = path.stat().st_size
            with path.open("rb") as file:
                archive.addfile(member, file)


def _train(mode, option):
    command = [sys.executable, "-m", "rdzv.run", *OPTIONS, "--start-method=exec", option, "train.py"]
    return subprocess.call(command, cwd=RUN, env=os.environ | variables_of(KIND, mode))


def record(version):
    """Write bucket.tar.xz, finished.tar.xz and bad-hosts. The environment must be that of the release."""
    with new_host():
        with mounted_bucket() as mount:
            assert _train("record", f"--rescue-dir={mount}") != 0
        _pack(version, "bucket", [path for path in OBJECTS.rglob("*") if path.is_file()])
    with new_host():
        assert _train("calm", "--rescue-from=latest") == 0
        _pack(version, "finished", list(RUN.glob(".rdzv-*")))
    subprocess.run([sys.executable, "-c", FILE_HOSTS, HERE / version / "bad-hosts"], check=True)
