"""What the releases have left in a user's state folder opens whole."""

import json
import shutil
import sys

import pytest
from google.protobuf.json_format import ParseDict

from rdzv.node.ssh.host_files import HostFiles
from rdzv.node.ssh.protocol import CommandJob, LauncherEnd
from rendezvousd.common import aio
from rendezvousd.common.token_file import key_digest, key_path
from rendezvousd.v1 import store_pb2
from tests.releases import HERE, RELEASES
from tests.releases.state_folder import END, JOB, folder_of, story
from tests.support.daemon import daemon
from tests.support.etcd import until
from tests.support.exclusive import exclusive
from tests.support.ports import free_port
from tests.support.wire.calls import call, status
from tests.support.wire.node import arrive, cast

pytestmark = pytest.mark.parametrize("version", RELEASES[RELEASES.index("0.13") :])
# Runs a daemon whose clock begins at the time in its first argument, because ended jobs expire.
AT_TIME = """
import sys, time
true_time = time.time
offset = float(sys.argv.pop(1)) - true_time()
time.time = lambda: true_time() + offset
from rendezvousd import cli
raise SystemExit(cli.main())
"""


@pytest.fixture(autouse=True)
def _alone_with_the_recorded_uid():
    """A daemon that drops the live job overrules its mark in /dev/shm for a moment, also for other daemons."""
    with exclusive("recorded-live-job"):
        yield


def restored(version):
    """Return an address whose daemon finds the files of the release. Its marks are new, as after a short outage."""
    listen = f"127.0.0.1:{free_port()}"
    shutil.copytree(HERE / version / "state", folder_of(listen), copy_function=shutil.copy)
    return listen


def test_ended_jobs_and_cordons_are_shown_as_the_release_shows_them(jobs, version):
    before = json.loads((HERE / version / "state.json").read_text())
    listen = restored(version)
    served = jobs.start("daemon", sys.executable, "-c", AT_TIME, str(before["unix_s"]), f"--listen={listen}")
    jobs.until(lambda: "serves on" in served.text(), "the daemon serves")
    for run_id, shown in before["ended"].items():
        assert story(listen, run_id) == shown
    assert call(listen, "Operator/Cordon").hosts["gpu-7"].startswith("Xid 79")
    assert "ERROR" not in served.text()


def test_a_job_that_was_marked_live_continues_with_its_store(tmp_path, version):
    scope = ParseDict(json.loads((HERE / version / "state.json").read_text())["scope"], store_pb2.Scope())

    async def continue_job(endpoint):
        async with cast(endpoint) as make:
            await arrive(node := make("live", "c", "1"))
            assert node.desired_state.job_uid == scope.job_uid
            await until(lambda: status(endpoint, "Store/MultiGet", scope=scope, keys=["best/ü"]) == "OK")
            assert call(endpoint, "Store/MultiGet", scope=scope, keys=["best/ü"]).values == [bytes(range(256))]

    with daemon(tmp_path, listen=restored(version)) as served:
        aio.run(continue_job(served.endpoint))


def test_the_end_of_a_launcher_is_read(version):
    files = HostFiles(CommandJob(**JOB), "node")
    files.folder.mkdir(parents=True)
    shutil.copy(HERE / version / "launcher.json", files.record)
    assert files.read_end() == LauncherEnd(job=CommandJob(**JOB), **END)


def test_the_secrets_of_a_token_file_name_its_key(version):
    tokens = HERE / version / "tokens"
    assert tokens.read_text().count(f"_tls_{key_digest(key_path(str(tokens)))}\n") == 2
