"""Strangers at the port, and people with a token for other jobs, disturb no job and leave little behind."""

from __future__ import annotations

import asyncio
import re
import time
import urllib.request
from pathlib import Path

import psutil
import pytest

from rdzv.net import credentials
from rendezvousd.common import aio
from tests.support.certificates import make_certificates
from tests.support.daemon import daemon
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.slow import slow
from tests.support.strangers import STRANGERS, Target, besieged
from tests.support.wire.node import WAIT_S, WireNode, cast, healthy

OURS, THEIRS = "0123456789abcdef-ours", "0123456789abcdef-theirs"
TOKENS = f"ours:node,reader:*:{OURS}\nteam:node,reader,operator:mine-*:{THEIRS}\n"
HEARTBEATS = 5  # that are answered meanwhile
# Memory that strangers of one kind may take (MB). 1,000 open calls or nodes take some 30.
GROWTH_MAX_MB = 80
# What each call of theirs gets. The others make no call, or are allowed to.
REFUSED = {
    "huge headers": "RESOURCE_EXHAUSTED",
    "huge messages": "RESOURCE_EXHAUSTED",
    "wrong tokens": "UNAUTHENTICATED",
    "jobs of others": "PERMISSION_DENIED",
}
KINDS = {
    "connections": (
        "garbage",
        "HTTP/1",
        "TLS to a plain port",
        "plain connections",
        "one byte at a time",
        "silent connections",
        "idle connections",
        "huge frames",
        "random frames",
    ),
    "calls": ("random messages", "huge headers", "huge messages", "wrong tokens", "open calls"),
    "jobs": ("jobs of others", "node uids of others", "many jobs", "many nodes", "deaf watchers"),
}


def refused_calls(port: int) -> int:
    """Return how many calls the daemon has refused, by its metrics."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/metrics", headers={"Authorization": f"Bearer {OURS}"})
    with urllib.request.urlopen(request, timeout=WAIT_S) as reply:
        text = reply.read().decode()
    return int(sum(map(float, re.findall(r"^rendezvousd_refused_calls_total\{.*\} (\S+)$", text, re.MULTILINE))))


async def besiege(target: Target, name: str, well: WireNode) -> None:
    """Let all strangers of this kind try, until this node has had some further answers to its heartbeats."""
    async with besieged(target, [name]), aio.timeout(WAIT_S):
        while target.tries[name] < STRANGERS[name][1] or (name in REFUSED and not target.replies):
            await well.answered()
        await well.answered(HEARTBEATS)


@pytest.mark.parametrize("kind", [slow("connections"), "calls", slow("jobs")])
def test_they_disturb_no_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    (tmp_path / "tokens").write_text(TOKENS)
    monkeypatch.setenv(credentials.TOKEN, OURS)
    http = free_port()
    with daemon(tmp_path, f"--token-file={tmp_path / 'tokens'}", f"--http=127.0.0.1:{http}", forked=False) as served:
        process = psutil.Process(served.process.pid)

        async def story() -> None:
            async with cast(served.endpoint) as make, healthy(make) as nodes:
                for name in KINDS[kind]:
                    before, refused = process.memory_info().rss, await in_thread(refused_calls, http)
                    target = Target(served.endpoint, THEIRS, node_uid=nodes[0].state.node_uid)
                    print(name, "seed", target.seed)
                    await besiege(target, name, nodes[0])
                    assert "UNKNOWN" not in target.replies, "each refusal has a reason"
                    assert (process.memory_info().rss - before) / 1e6 < GROWTH_MAX_MB, name
                    if name in REFUSED:
                        assert set(target.replies) <= {REFUSED[name], "CANCELLED"}, name
                        counted = await in_thread(refused_calls, http) - refused
                        assert counted >= target.replies[REFUSED[name]], name

        began_at = time.monotonic()
        asyncio.run(story())
        seconds = time.monotonic() - began_at
    text = served.text()
    assert "Traceback" not in text, text[-3000:]
    assert len(re.findall("a call is refused", text)) <= seconds + 2, "one line a second"


def test_each_of_them_is_tried() -> None:
    assert sorted(name for names in KINDS.values() for name in names) == sorted(STRANGERS)


@pytest.mark.slow
def test_they_do_not_disturb_a_daemon_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_certificates(tmp_path)
    monkeypatch.setenv(credentials.CA, str(tmp_path / "ca.crt"))
    tls = (f"--tls-cert={tmp_path / 'server.crt'}", f"--tls-key={tmp_path / 'server.key'}")
    with daemon(tmp_path, *tls) as served:

        async def story() -> None:
            async with cast(served.endpoint) as make, healthy(make) as nodes:
                for name in ("plain connections", "garbage", "silent connections"):
                    await besiege(Target(served.endpoint), name, nodes[0])

        asyncio.run(story())
    assert "Traceback" not in served.text()
