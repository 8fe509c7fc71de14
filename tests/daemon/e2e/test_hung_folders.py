"""No event loop waits for a file system. A FUSE server that is stopped stands for an NFS server that hangs."""

import contextlib
import signal
import ssl
import subprocess
import urllib.request

import pytest

from rdzv.net import credentials
from tests.support import needs
from tests.support.certificates import make_certificates
from tests.support.e2e.harness import until
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy
from tests.support.wire.ctl import Rdzvctl

pytestmark = [pytest.mark.torch(False), pytest.mark.system(needs.root() or needs.program("bindfs"))]

SECRET = "0123456789abcdef"


@contextlib.contextmanager
def mounted(directory):
    """Yield the folder `disk`, its mount `home`, and the server of that mount."""
    disk, home = directory / "disk", directory / "home"
    disk.mkdir()
    home.mkdir()
    options = "--no-allow-other", "-o", "attr_timeout=0,entry_timeout=0"
    with subprocess.Popen(["bindfs", "-f", *options, disk, home]) as server:
        try:
            until(home.is_mount, "the folder is mounted")
            yield disk, home, server
        finally:
            server.send_signal(signal.SIGCONT)
            subprocess.run(["umount", "--lazy", home], check=False)
            server.terminate()


def restart(jobs, world):
    jobs.order("rank-0", "exit 1")
    return jobs.world(1, after=world)


def test_a_job_restarts_while_tokens_certificates_state_logs_and_caches_hang(jobs, monkeypatch):
    files = {"token_file": "tokens", "tls_ca": "ca.crt", "tls_cert": "client.crt", "tls_key": "client.key"}
    port, http = free_port(), free_port()
    with mounted(jobs.directory) as (disk, home, server):
        make_certificates(disk)
        (disk / "tokens").write_text(f"all:node,operator:*:{SECRET}\n")
        monkeypatch.setenv("XDG_STATE_HOME", str(home))
        served = jobs.daemon(
            *(f"--token-file={home}/tokens", f"--tls-client-ca={home}/ca.crt", f"--http=127.0.0.1:{http}"),
            *(f"--tls-cert={home}/server.crt", f"--tls-key={home}/server.key", f"--event-log={home}/events"),
        )
        monkeypatch.setenv("XDG_STATE_HOME", str(disk))
        with threaded_proxy(served.port, port) as connections:
            node = jobs.launch(
                "a",
                restarts=2,
                endpoint=f"127.0.0.1:{port}",
                conf={key: f"{home}/{name}" for key, name in files.items()},
                options=[f"--log-dir={home}/logs", "--tee=3", f"--compile-cache={home}/cache"],
            )
            world = jobs.world(1)
            server.send_signal(signal.SIGSTOP)
            until(lambda: "tokens does not respond" in served.text(), "the daemon has noticed")
            world = restart(jobs, world)
            connections.cut()  # the next connection needs all files of both sides
            assert restart(jobs, world).restart == 2

            for key, name in files.items():
                monkeypatch.setenv(credentials.CONF[key], str(disk / name))
            rdzvctl = Rdzvctl(served.endpoint)
            assert "has not replied" not in rdzvctl.run("logs", "job").error
            cordon = rdzvctl.run("cordon", "gpu-1")
            assert (cordon.code, "does not respond" in cordon.error) == (1, True)
            assert "cordons host" not in served.text()
            context = ssl.create_default_context(cafile=disk / "ca.crt")
            with urllib.request.urlopen(f"https://127.0.0.1:{http}/healthz", context=context, timeout=60) as reply:
                assert reply.status == 200

            server.send_signal(signal.SIGCONT)
            until(lambda: "gpu-1" in rdzvctl.run("cordon").out, "the write has succeeded")
            jobs.order("finish")
            assert node.ends() == 0


@pytest.mark.parametrize("place", ["--standalone", "--rdzv-endpoint=127.0.0.1:{port}"])
def test_a_job_with_its_own_daemon_starts_restarts_and_ends_while_the_folder_of_its_record_hangs(jobs, place):
    with mounted(jobs.directory) as (_, home, server):
        server.send_signal(signal.SIGSTOP)
        options = place.format(port=free_port()), "--max-restarts=1", "--no-python", "false"
        node = jobs.run("a", *options, env={"XDG_STATE_HOME": str(home)})
        assert (node.ends(), bool(node.printed("^round 2")), "rdzvctl why" in node.text()) == (1, True, False)
