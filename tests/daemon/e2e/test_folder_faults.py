"""A job whose folder is on a real file system that becomes full or read-only."""

from __future__ import annotations

import subprocess

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from tests.chaos import sandbox
from tests.support.e2e.common import small_disk
from tests.support.e2e.moving_site import Site

pytestmark = [pytest.mark.torch(False), pytest.mark.slow, pytest.mark.system(sandbox.missing())]


@pytest.mark.parametrize(
    ("fault", "repair", "text"),
    [
        ('! cat /dev/zero > "$0/filler"', 'rm "$0/filler"', "No space left on device; free some space"),
        ('mount -o remount,ro "$0"', 'mount -o remount,rw "$0"', "Read-only file system; mount it for writing"),
    ],
    ids=["full", "read-only"],
)
def test_workers_train_on_and_the_next_round_waits_for_the_folder(jobs, fault, repair, text):
    disk = jobs.directory / "disk"
    with small_disk(disk) as inside:
        site = Site(jobs, f"file://{disk}/meet")
        site.launch("ab", "2", restarts=2, before=inside)
        world = jobs.world(2)
        jobs.order("rank-1", "exit 1")
        world = jobs.world(2, after=world)
        jobs.until(lambda: subprocess.run([*inside, "sh", "-c", fault, disk], check=False).returncode == 0, "the fault")
        late = jobs.launch("c", "2", endpoint=site.endpoint, conf={"trust_folder": "1"}, before=inside)
        assert late.ends() == (RUN_AGAIN if "space" in text else USAGE)
        assert late.printed(text)
        jobs.goes_on(world)
        jobs.order("rank-1", "exit 1")
        for node in site.nodes.values():
            node.prints(text)
        subprocess.run([*inside, "sh", "-c", repair, disk], check=True)
        assert jobs.world(2, after=world).restart == 2
        jobs.order("finish")
        assert [node.ends() for node in site.nodes.values()] == [0, 0]
