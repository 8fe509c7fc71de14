"""A host is drained when its cloud provider is about to take it away, or Slurm drains it. The servers are fakes."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from rdzv.node.launcher import notices
from rendezvousd.common import aio


class Metadata(BaseHTTPRequestHandler):
    """Replies as the metadata servers of both providers do, and notices an interruption at the third question."""

    asked = 0
    sends_token, needs_token = True, True
    events = ("NONE", "MIGRATE_ON_HOST_MAINTENANCE")

    def do_PUT(self) -> None:
        if not self.sends_token:
            self.rfile.read()  # until the client gives up
            return
        self._reply(200 if self.headers["X-aws-ec2-metadata-token-ttl-seconds"] else 400, "secret")

    def do_GET(self) -> None:
        if self.path == "/computeMetadata/v1/instance/maintenance-event":
            self._reply(200, self.events[self.asked - 1])
            return
        type(self).asked += 1
        soon = self.asked >= 3
        if self.path == "/latest/meta-data/spot/instance-action":
            refused = self.needs_token and not self.headers["X-aws-ec2-metadata-token"]
            self._reply(
                401 if refused else 200 if soon else 404, '{"action": "terminate", "time": "2030-01-01T00:00:00Z"}'
            )
        elif self.path == "/computeMetadata/v1/instance/preempted" and self.headers["Metadata-Flavor"] == "Google":
            self._reply(200, "TRUE" if soon else "FALSE")
        else:
            self._reply(400, "")

    def _reply(self, code: int, text: str) -> None:
        self.send_response(code)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server() -> Iterator[str]:
    Metadata.asked = 0
    with HTTPServer(("127.0.0.1", 0), Metadata) as served:
        threading.Thread(target=served.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{served.server_port}"
        served.shutdown()


@pytest.mark.parametrize(("provider", "reason"), [("aws", "AWS interrupts"), ("gcp", "Google Cloud preempts")])
def test_a_notice_is_found(monkeypatch: pytest.MonkeyPatch, server: str, provider: str, reason: str) -> None:
    monkeypatch.setitem(notices.ASK_S, provider, 0.01)
    environ = {notices.AWS[0]: f"http://{server}/", notices.GCP[0]: server}
    assert asyncio.run(notices.notice(provider, environ)).startswith(reason)
    assert Metadata.asked == 3


def test_host_maintenance_is_a_notice(monkeypatch, server):
    monkeypatch.setattr(Metadata, "events", ("TERMINATE_ON_HOST_MAINTENANCE",))
    assert "host maintenance" in aio.run(notices.notice("gcp", {notices.GCP[0]: server}))


def test_without_a_token_of_aws_the_launcher_warns_and_uses_imdsv1_if_it_can(monkeypatch, server):
    monkeypatch.setitem(notices.ASK_S, "aws", 0.001)
    monkeypatch.setattr(notices, "FAILURES_QUIET", 0)
    monkeypatch.setattr(Metadata, "sends_token", False)
    Metadata.asked, warnings = 1, []

    def warn(text):
        warnings.append(text)
        monkeypatch.setattr(Metadata, "needs_token", False)

    assert aio.run(notices.notice("aws", {notices.AWS[0]: f"http://{server}"}, warn)).startswith("AWS interrupts")
    [warning] = warnings
    assert "HttpPutResponseHopLimit" in warning


def test_a_provider_that_does_not_answer_gives_no_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(notices.ASK_S, "gcp", 0.001)

    async def wait() -> None:
        with pytest.raises(TimeoutError):
            async with aio.timeout(0.2):
                await notices.notice("gcp", {notices.GCP[0]: "127.0.0.1:1"})

    asyncio.run(wait())


SCONTROL = """#!/bin/sh
# Shows a node as Slurm 25 does. The node is drained at the third question.
[ "$*" = "show node n7" ] || exit 1
echo >> asked
flag=; [ "$(wc -l < asked)" -lt 3 ] || flag=+DRAIN
cat << END
NodeName=n7 Arch=x86_64 CoresPerSocket=64
   NodeAddr=n7 NodeHostName=n7 Version=25.05.1
   State=MIXED$flag ThreadsPerCore=2 TmpDisk=0 Weight=1 Owner=N/A MCS_label=N/A
   Partitions=gpu
   ${flag:+Reason=GPU 3 has fallen off the bus [root@2026-11-30T12:14:44]}
   Comment=DRAIN
END
"""


def test_a_node_that_slurm_drains(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(notices.ASK_S, "slurm", 0.001)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "scontrol").write_text(SCONTROL)
    (tmp_path / "scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    reason = asyncio.run(notices.notice("slurm", {**os.environ, "SLURMD_NODENAME": "n7"}))
    assert reason == "Slurm drains this node: GPU 3 has fallen off the bus"
    assert (tmp_path / "asked").read_text().count("\n") == 3
