"""What a real daemon keeps of ended jobs, and which node gets the page for a report."""

import asyncio
import json
import tarfile
import urllib.request

import pytest

from tests.support.daemon import daemon
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.calls import call, status
from tests.support.wire.ctl import fail, play, started

OWNER, NODE, TEAM = (name * 5 for name in ("owner", "node", "team"))


@pytest.fixture
def tokens(tmp_path, monkeypatch):
    path = tmp_path / "tokens"
    path.write_text(f"owner:node,reader:*:{OWNER}\nnode:node:*:{NODE}\nteam:reader:team-*:{TEAM}\n")
    monkeypatch.setenv("RENDEZVOUSD_TOKEN", OWNER)
    return f"--token-file={path}"


def test_a_job_is_explained_after_a_requeue_and_after_it_has_made_room(tmp_path, tokens, monkeypatch):
    port = free_port()

    def page(path, secret=OWNER):
        request = urllib.request.Request(
            f"http://127.0.0.1:{port}{path}", headers={"Authorization": f"Bearer {secret}"}
        )
        with urllib.request.urlopen(request, timeout=60) as reply:
            return json.load(reply)

    async def story(rdzvctl, make):
        first, second = (make("night", name, "1") for name in "ab")
        first.state.submission = "1"
        second.state.submission = "2"
        await started(first)
        await fail(first, "ValueError: row 17")
        await first.close()
        await second.open()
        await second.until(lambda state: bool(state.job_uid))
        await second.offer()
        await second.assigned()
        assert "row 17" in (await rdzvctl("why", "night")).out
        await fail(second, "ValueError: row 18")
        with monkeypatch.context() as patch:
            patch.setenv("RENDEZVOUSD_TOKEN", NODE)  # the other token has used up its share of the jobs
            await make("next", "c", "1").open()
        await rdzvctl.shows("Ended earlier: night", "jobs")
        assert "row 18" in (await rdzvctl("why")).out
        await started(make("next", "c", "1"))

        failed = json.loads((await rdzvctl("jobs", "--state=failed", "-o", "json")).out)
        assert [job["last_break"]["traceback"] for job in failed] == ["ValueError: row 18", "ValueError: row 17"]
        assert failed[0]["ended_unix_s"] >= failed[1]["ended_unix_s"]
        await rdzvctl.shows(" ago ", "jobs", "--all")
        await rdzvctl.shows("ValueError: row 17", "jobs", "--name=ni*", "--since=1h")
        assert (await rdzvctl("jobs", "--all", "-o", "name")).out.split() == ["next", "night", "night"]
        for only_next in ((), ("--since=0s",), ("--name=next",), ("--state=running", "--state=waiting")):
            assert (await rdzvctl("jobs", *only_next, "-o", "name")).out.split() == ["next"]
        assert (await rdzvctl("events", "--since=1h")).out.count("night: the job failed") == 2
        assert "night" not in (await rdzvctl("events", "-o", "json")).out
        assert "night is failed" in (await rdzvctl("status", "night")).out
        assert "night trained for" in (await rdzvctl("goodput", "night")).out
        assert (await rdzvctl("events", "night")).out.count("the job failed") == 2
        assert (await rdzvctl("events", "night", "-o", "json")).out.count("the job failed") == 1
        assert (await rdzvctl("wait", "night", "--for=failed", "--timeout=0.1")).code == 4, "it means the next job"
        await rdzvctl("diagnose", "night", "-o", str(tmp_path / "night.tar.gz"))

    with daemon(tmp_path, tokens, "--max-jobs=1", f"--http=127.0.0.1:{port}") as served:
        play(served, story)
        (earlier,) = page("/api/job?id=night")["earlier"]
        assert page(f"/api/round?id=night&uid={earlier['uid']}&number=1")["output"] == "ValueError: row 17"
        assert (len(page("/api/job")["ended"]), page("/api/job", TEAM)["ended"]) == (2, [])
        assert (len(page("/api/ended")), page("/api/ended", TEAM)) == (2, [])
        assert len(call(served.endpoint, "Operator/GetAccounts", secret=OWNER, skip=1).accounts) == 1
        assert not call(served.endpoint, "Operator/GetAccounts", secret=TEAM).accounts
        for secret in (NODE, TEAM):
            assert status(served.endpoint, "Operator/GetAccounts", secret=secret, run_id="night") == "PERMISSION_DENIED"
    with tarfile.open(tmp_path / "night.tar.gz") as archive:
        assert b"row 18" in archive.extractfile("why.json").read()
        assert b"row 17" in archive.extractfile("earlier.json").read()


def test_one_node_of_a_long_job_gets_the_page_for_its_report(tmp_path, tokens):
    def claim(node, uptime_s, path=""):
        fields = {"run_id": "job", "node_uid": node.state.node_uid, "uptime_ms": uptime_s * 1000, "path": path}
        return call(served.endpoint, "Rendezvous/ClaimReport", secret=NODE, **fields).page

    async def story(rdzvctl, make):
        nodes = [make("job", name, "2") for name in "ab"]
        await started(*nodes)
        assert not await in_thread(claim, nodes[0], 301), "the job goes on"
        await asyncio.gather(*(fail(node, "ValueError: row 17") for node in nodes))
        assert not await in_thread(claim, nodes[0], 299)
        (page,) = filter(None, await asyncio.gather(*(in_thread(claim, node, 301) for node in nodes)))
        assert json.loads(page)["causes"]["1"]["output"] == "ValueError: row 17"
        await in_thread(claim, nodes[1], 0, "/logs/job.html")
        await rdzvctl.shows("Its report is /logs/job.html on b.", "why", "job")

    with daemon(tmp_path, tokens) as served:
        play(served, story)
        assert status(served.endpoint, "Rendezvous/ClaimReport", secret=NODE, run_id="job", node_uid="x") == "NOT_FOUND"
