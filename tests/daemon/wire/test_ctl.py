"""The commands of rdzvctl on a real daemon."""

from __future__ import annotations

import asyncio
import json
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from rdzv.net.endpoints import parse_endpoint
from rdzv.operator import records, show
from rdzv.operator.client import Client
from rdzv.operator.follow import read
from rendezvousd.rpc import views
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import DaemonProcess, daemon
from tests.support.ports import free_port
from tests.support.wire.ctl import Make, Rdzvctl, play, started
from tests.support.wire.node import WireNode, arrive, cast


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DaemonProcess]:
    with daemon(tmp_path_factory.mktemp("daemon")) as found:
        yield found


def decoded(command: str, text: str) -> Any:
    """Return the JSON output of a command. Raises if it does not fit the schema."""
    return msgspec.json.decode(text, type=records.DOCUMENTS[command])


async def pair(make: Make, run_id: str) -> tuple[WireNode, WireNode]:
    a, b = make(run_id, f"{run_id}-a", "2", slots=2), make(run_id, f"{run_id}-b", "2", slots=2)
    await started(a, b)
    return a, b


def test_jobs_and_nodes_are_shown_to_people_and_to_programs(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        await pair(make, "shown")
        out = await rdzvctl.shows("2-3    running", "status", "shown")
        assert out.startswith("shown is running: round 1, 2 of 2 nodes, 4 ranks, for ")
        assert (await rdzvctl("goodput", "shown")).out.startswith("shown trained for at most ")
        assert "round 1 runs: 2 nodes, 4 ranks" in (await rdzvctl("jobs")).out
        assert (await rdzvctl("nodes", "shown", "-o", "name")).out.split() == ["shown-a", "shown-b"]
        for command in ("jobs", "status", "nodes", "why", "goodput", "daemon"):
            arguments = ["shown"] if command not in ("jobs", "daemon") else []
            decoded(command, (await rdzvctl(command, *arguments, "-o", "json")).out)
        lines = (await rdzvctl("events", "shown", "-o", "json")).out.splitlines()
        kinds = [decoded("events", line).kind for line in lines]
        assert kinds == ["node-joined", "node-joined", "round-formed"]
        nothing = await rdzvctl("events", "shown", "--since=0")
        assert (nothing.out, nothing.error) == ("", "rdzvctl: no events in the last 0.0 s\n")
        _, *documents = (await rdzvctl("events", "shown", "-o", "yaml")).out.split("---\n")
        assert [msgspec.yaml.decode(it, type=records.Event).kind for it in documents] == kinds

    play(served, story)


def test_a_wrong_name_is_answered_with_those_that_exist(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        await make("resnet-50", "a", "2").open()
        await rdzvctl.shows("resnet-50", "jobs")
        for command in ("status", "why", "close"):
            ended = await rdzvctl(command, "resnet-5o")
            assert (ended.code, ended.out) == (3, "")
            assert ended.error.endswith("'resnet-5o': did you mean resnet-50?\n")
        assert "the jobs are " in (await rdzvctl("status", "x")).error
        await make("resnet-50", "gpu-17", "2").open()
        await rdzvctl.shows("gpu-17", "nodes")
        assert (await rdzvctl("why", "gpu-71")).error.endswith("'gpu-71': did you mean gpu-17?\n")
        neither = (await rdzvctl("why", "x")).error
        assert "there is no job or node 'x': the jobs are " in neither
        assert "; the nodes are " in neither

    play(served, story)


def test_wait_returns_when_a_job_has_reached_a_state(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        waiting = asyncio.create_task(rdzvctl("wait", "awaited"))  # the job does not exist yet
        a, b = await pair(make, "awaited")
        assert (await waiting).code == 0
        late = await rdzvctl("wait", "awaited", "--for=round=2", "--timeout=0.1")
        assert late.code == 4
        assert "awaited is running: round 1 runs" in late.error
        assert (await rdzvctl("restart", "awaited")).code == 2  # no terminal to ask, and no --yes
        assert (await rdzvctl("restart", "awaited", "--yes")).code == 0
        await asyncio.gather(a.stopped(), b.stopped())
        await asyncio.gather(a.assigned(2), b.assigned(2))
        assert (await rdzvctl("wait", "awaited", "--for=round=2")).code == 0
        assert (await rdzvctl("close", "awaited", "--yes", "--reason=enough")).code == 0
        ended = await rdzvctl("wait", "awaited", "--for=succeeded")
        assert ended.code == 1
        assert "closed the job: enough" in ended.error

    play(served, story)


def test_a_job_is_scaled_to_a_target(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        a, b, c = (make("elastic", name, "1:4") for name in "abc")
        await started(a, b)
        wrong = await rdzvctl("scale", "elastic", "--target=5", "--yes")
        assert (wrong.code, "elastic has 1 to 4 nodes" in wrong.error) == (2, True)
        ended = await rdzvctl("scale", "elastic", "--target=3", "--yes")
        assert ended.out.endswith("It has 2, and trains on with them until the others have arrived.\n")
        assert "A restart of the daemon undoes this" in ended.error, "these nodes keep no decisions"
        await rdzvctl.shows("2/3 (1-4)", "jobs")
        await c.open()
        await c.offer(after=a.state.watermark.round_uid)
        await asyncio.gather(a.stopped(), b.stopped())
        await asyncio.gather(*(node.assigned(2) for node in (a, b, c)))
        assert (await rdzvctl("scale", "elastic", "1:2", "--yes")).code == 0
        await asyncio.gather(*(node.stopped() for node in (a, b, c)))
        assert (await a.assigned(3)).group_size == 2
        await c.until(lambda it: it.watermark.round == 3)
        await c.offer()
        await rdzvctl.shows("a node that is lost. To make room for it: rdzvctl scale elastic 1:3", "why", "elastic")

    play(served, story)


def test_a_node_is_removed_by_its_name(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        _, b = await pair(make, "smaller")
        assert (await rdzvctl("remove", "smaler-b", "--yes")).error.endswith("'smaler-b': did you mean smaller-b?\n")
        assert "the nodes are smaller-a, smaller-b" in (await rdzvctl("drain", "gpu-9", "--job=smaller", "--yes")).error
        assert (await rdzvctl("remove", "smaller-b", "--yes", "--reason=broken fan")).code == 0
        removed = (await b.until(lambda it: it.HasField("removed"))).removed
        assert removed.reason.startswith("broken fan (")
        assert removed.by == "an operator at 127.0.0.1"

    play(served, story)


def test_the_store_of_a_job_can_be_read_and_changed(served: DaemonProcess) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        await make("keeps", "a", "2").open()
        await rdzvctl.shows("keeps", "jobs")
        assert (await rdzvctl("store", "keeps", "set", "epoch", "7")).code == 0
        assert (await rdzvctl("store", "keeps", "set", "step", "120")).code == 0
        assert (await rdzvctl("store", "keeps", "ls", "-o", "name")).out == "epoch\nstep\n"
        (step,) = decoded("store", (await rdzvctl("store", "keeps", "ls", "s", "-o", "json")).out)
        assert (step.key, step.bytes, step.queue_items) == ("step", 3, 0)
        assert (await rdzvctl("store", "keeps", "rm", "epoch")).code == 0
        ended = await rdzvctl("store", "keeps", "get", "epoch")
        assert (ended.code, ended.error) == (3, "rdzvctl: the store of keeps has no key 'epoch'\n")

    play(served, story)


def test_a_file_for_a_bug_report_has_no_secrets(served: DaemonProcess, tmp_path: Path) -> None:
    async def story(rdzvctl: Rdzvctl, make: Make) -> None:
        node = make("broken", "a", "1")
        await started(node)
        text = "401 for https://me:hunter2@files.example/x?token=abcdef\nHF_TOKEN='hf_abcdefghijklmnopq'"
        await node.hold(pb.FAILED, 0, pb.Failure(exit_code=3, text=text))
        await rdzvctl.shows("broken has failed", "why", "broken")
        path = tmp_path / "report.tar.gz"
        assert (await rdzvctl("diagnose", "broken", "-o", str(path))).code == 0
        assert (await rdzvctl("diagnose", "broken", "-o", str(path))).code == 2  # it exists
        with tarfile.open(path) as archive:
            files = {name: archive.extractfile(name) for name in archive.getnames()}
            found = {name: json.load(file) for name, file in files.items() if file is not None}
        assert found["job.json"]["last_break"]["text"] == "rank 0 on a exited with code 3"
        assert "files.example" in found["job.json"]["last_break"]["traceback"]
        assert not [secret for secret in ("hunter2", "abcdef") if secret in json.dumps(found)]

    play(served, story)


def test_events_are_followed_across_a_restart_of_the_daemon(tmp_path: Path) -> None:
    listen = f"127.0.0.1:{free_port()}"

    async def scene(events: Iterator[records.Event], wanted: str) -> None:
        async with cast(listen) as make:
            await make("job", wanted, "2").open()
            # Read in this thread, after the event: not one that happened before the reader was back may be missing.
            while next(events).text != f"node {wanted} joins from 127.0.0.1":
                pass

    events = read(Client([parse_endpoint(listen)]), None, follow=True)
    for name in ("before", "after"):
        with daemon(tmp_path, listen=listen):
            asyncio.run(scene(events, name))


def test_a_token_for_some_jobs_is_enough_to_ask_about_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens, secret = tmp_path / "tokens", "0123456789abcdef"
    tokens.write_text(f"team:reader:team-*:{secret}\n")
    with daemon(tmp_path, f"--token-file={tokens}") as served:
        rdzvctl = Rdzvctl(served.endpoint)
        ended = rdzvctl.run("why", "team-a")
        assert (ended.code, "this daemon requires a token: set RENDEZVOUSD_TOKEN_FILE" in ended.error) == (1, True)
        monkeypatch.setenv("RENDEZVOUSD_TOKEN", secret)
        unknown = "rdzvctl: there is no job or node 'team-a': there are no jobs; there are no nodes\n"
        assert rdzvctl.run("why", "team-a").error == unknown
        assert rdzvctl.run("why", "other").error == "rdzvctl: token team is not for job 'other'\n"


def test_the_nodes_of_all_small_jobs_come_in_one_call(tmp_path, monkeypatch):
    read = mock.Mock(wraps=show._read_job)
    monkeypatch.setattr(show, "_read_job", read)

    async def story(rdzvctl, make):
        await started(*(make(f"job{number}", f"small{number}", "1") for number in range(3)))
        await arrive(*(make("large", f"node{number}", "1000") for number in range(views.SLICE + 1)))
        names = (await rdzvctl("nodes", "-o", "name")).out.split()
        assert len(set(names)) == 3 + views.SLICE + 1
        assert [call.args[1] for call in read.call_args_list] == ["large"]

    with daemon(tmp_path) as served:
        play(served, story)
