"""What the default backend keeps through a restart of the daemon, and what it does without its folder."""

import asyncio
import fcntl
import json
import os
import shutil
import sqlite3
from pathlib import Path

import grpc
import pytest

from rendezvousd.backends import live_marks, local_file
from rendezvousd.backends.local_state import LocalTables
from rendezvousd.common.calls import STORE
from rendezvousd.config.load import load
from rendezvousd.core.errors import NotStored
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1 import store_pb2
from tests.releases.state_folder import folder_of
from tests.support.daemon import daemon
from tests.support.e2e.harness import until
from tests.support.etcd import etcd
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.ctl import Rdzvctl, fail, play, started
from tests.support.wire.node import cast


@pytest.fixture
def listen():
    return f"127.0.0.1:{free_port()}"


def test_a_hosted_daemon_keeps_memory():
    assert (load([], {}).backend, load(["--only-job=job"], {}).backend) == ("local", "memory")


def test_cordons_outlive_a_kill_and_belong_to_one_daemon(tmp_path, listen):
    with daemon(tmp_path, listen=listen) as served, daemon(tmp_path) as other:
        assert Rdzvctl(listen).run("cordon", "gpu-1").code == 0
        assert "gpu-1" not in Rdzvctl(other.endpoint).run("cordon").out
        served.process.kill()
    with daemon(tmp_path, listen=listen):
        assert "gpu-1" in Rdzvctl(listen).run("cordon").out
    assert list(folder_of(listen).parent.iterdir()) == [folder_of(listen)], "a daemon without state leaves nothing"
    assert {path.stat().st_mode & 0o077 for path in (folder_of(listen), *folder_of(listen).iterdir())} == {0}


@pytest.mark.parametrize("backend", ["local", "folder", "etcd"])
def test_an_ended_job_keeps_its_story_and_its_end_time(tmp_path, listen, backend, request):
    options = [f"--backend={backend}", "--max-jobs=1"]
    if backend == "folder":
        options += [f"--folder={tmp_path}/jobs", "--trust-folder"]
    if backend == "etcd":
        scope = etcd(tmp_path)
        options.append(f"--etcd-endpoints={','.join(scope.__enter__().endpoints)}")
        request.addfinalizer(lambda: scope.__exit__(None, None, None))
    ends = []

    async def look(rdzvctl):
        await rdzvctl.shows("ValueError: row 17", "why", "night")
        ends.append(json.loads((await rdzvctl("status", "night", "-o", "json")).out)["ended_unix_s"])
        assert (await rdzvctl("events", "night")).out.count("the job failed") == 1

    async def first(rdzvctl, make):
        await started(node := make("night", "a", "1"))
        await fail(node, "ValueError: row 17")
        await look(rdzvctl)

    async def second(rdzvctl, make):
        await look(rdzvctl)
        await make("next", "b", "1").open()  # it takes the room of the ended job
        await rdzvctl.shows("Ended earlier: night", "jobs")

    for story in (first, second, lambda rdzvctl, _: look(rdzvctl)):
        with daemon(tmp_path, *options, listen=listen) as served:
            until(lambda: "serves on" in served.text(), "it leads")
            play(served, story)
    assert len(set(ends)) == 1


def test_a_stored_job_whose_nodes_stay_away_has_no_outcome_and_one_message(tmp_path, listen):
    events = tmp_path / "events"
    options = ["--join-timeout=1", f"--on-event=cat >>{events}"]

    async def before():
        async with cast(listen) as make:
            with daemon(tmp_path, *options, listen=listen):
                await started(make("night", "a", "1"))

    async def after(rdzvctl, _):
        await rdzvctl.shows("its outcome is unknown", "why", "night")
        while not (events.exists() and events.read_text()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    asyncio.run(before())
    with daemon(tmp_path, *options, listen=listen) as served:
        play(served, after)
    assert [json.loads(line)["kind"] for line in events.read_text().splitlines()] == ["end"]


@pytest.mark.parametrize("damage", ["no folder", "no database", "newer"])
def test_without_its_state_a_daemon_runs_jobs_and_fails_only_writes(tmp_path, listen, damage):
    path = folder_of(listen) / local_file.NAME
    if damage == "no folder":
        Path(os.environ["XDG_STATE_HOME"]).write_text("")
    else:
        path.parent.mkdir(parents=True)
        path.write_bytes(b"x" * 4096 * (damage == "no database"))
    if damage == "newer":
        sqlite3.connect(path).execute("PRAGMA user_version = 2").connection.close()
    before = path.read_bytes() if path.exists() else None
    trouble = "cannot be written" if damage == "no folder" else "cannot be read"

    async def story(rdzvctl, make):
        await started(node := make("job", "a", "1", max_restarts=1))
        await node.hold(pb.FAILED, 0, pb.Failure(exit_code=1))
        await node.stopped()
        await node.assigned(2)
        for command in (("cordon", "gpu-1"), ("store", "job", "set", "key", "1")):
            ended = await rdzvctl(*command)
            assert (ended.code, trouble in ended.error) == (1, True), ended
        assert (await rdzvctl("store", "job", "ls")).code == 0
        cordons = await rdzvctl("cordon")
        assert (cordons.out, trouble in cordons.error) == ("Earlier cordons are not known.\n", True)
        why = (await rdzvctl("why", "job")).out
        assert ("job runs" in why, trouble in " ".join(why.split())) == (True, True)

    with daemon(tmp_path, listen=listen) as served:
        play(served, story)
        assert served.text().count("Jobs run and restart") == 1
        assert "cordons host" not in served.text()
    assert before == (path.read_bytes() if path.exists() else None)


def test_a_failed_write_changes_nothing_and_a_removed_folder_is_written_again(tmp_path):
    folder = tmp_path / "state"

    async def scene():
        tables, twin = LocalTables(str(folder)), LocalTables(str(folder))
        await tables.commit({"store": {"a": b"1"}})
        await twin.commit({"store": {"a": b"twin"}})
        assert twin.folder == f"{folder}.2"
        shutil.rmtree(folder)
        await tables.write({"history": {"b": b"2"}})
        with pytest.raises(NotStored):
            await tables.commit({"store": {"a": b"3"}})
        assert await tables.read("store") == {"a": b"1"}
        await tables.close()
        await twin.close()

    asyncio.run(scene())
    file = local_file.LocalFile(str(folder))
    assert file.open() == {"store": {"a": b"1"}, "history": {"b": b"2"}}
    file.close()


def test_a_daemon_with_an_empty_file_says_so(tmp_path, listen):
    folder_of(listen).mkdir(parents=True)
    (folder_of(listen) / local_file.NAME).touch()
    with daemon(tmp_path, listen=listen) as served:
        cordons = Rdzvctl(listen).run("cordon")
        assert (cordons.out, "state.db was empty" in cordons.error) == ("Earlier cordons are not known.\n", True)
        assert "state.db was empty" in served.text()
        assert Rdzvctl(listen).run("cordon", "gpu-1").code == 0


def test_a_new_folder_names_the_unused_one_of_another_host_name(tmp_path, monkeypatch):
    def opened(host, port=1):
        monkeypatch.setattr(local_file.socket, "gethostname", lambda: host)
        file = local_file.LocalFile(f"{tmp_path}/{host}_{port}")
        file.open()
        file.commit({})
        return file

    old, neighbour = opened("old"), opened("neighbour")
    old.close()
    files = [neighbour, opened("new", port=2), opened("new")]
    assert [file.missing for file in files[:2]] == ["", ""]
    assert "beside the state of another host name: old_1. " in files[2].missing
    for file in files:
        file.close()


def test_the_lock_of_the_file_alone_keeps_a_daemon_out(tmp_path):
    """This is all that another host sees on NFS."""
    (folder := tmp_path / "state").mkdir()
    file = local_file.LocalFile(str(folder))
    with (folder / local_file.LOCK).open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        file.open()
    file.close()
    assert file.folder == f"{folder}.2"


def test_a_retry_does_not_read_the_file_and_undoes_a_write_that_was_reported_as_failed(tmp_path, monkeypatch):
    commit, opened, results = local_file.LocalFile.commit, local_file.LocalFile.open, []

    def fail_late(file, changes):
        commit(file, changes)
        raise OSError("disk I/O error")

    def record_open(file, **options):
        results.append(opened(file, **options))
        return results[-1]

    async def scene():
        tables = LocalTables(str(tmp_path))
        await tables.commit({"store": {"a": b"1"}})
        with monkeypatch.context() as patch, pytest.raises(NotStored):  # noqa: PT012
            patch.setattr(local_file.LocalFile, "commit", fail_late)
            await tables.commit({"store": {"a": b"2", "b": b"2"}})
        await tables.close()

    monkeypatch.setattr(local_file.LocalFile, "open", record_open)
    asyncio.run(scene())
    file = local_file.LocalFile(str(tmp_path))
    file.open()
    file.close()
    assert results == [{}, None, {"store": {"a": b"1"}}]


async def add(node, listen, amount=1):
    scope = store_pb2.Scope(
        run_id="job", job_uid=node.desired_state.job_uid, generation=node.desired_state.assigned.store_generation
    )
    async with grpc.aio.insecure_channel(listen) as channel:
        call = channel.unary_unary(
            f"/{STORE}/Add", store_pb2.AddRequest.SerializeToString, store_pb2.AddReply.FromString
        )
        return (await call(store_pb2.AddRequest(scope=scope, key="next", amount=amount))).sum


@pytest.mark.parametrize(
    ("backend", "writes", "wanted"), [("local", 1, 2), ("memory", 0, 1), ("memory", 1, None), ("removed", 1, None)]
)
def test_a_store_outlives_a_kill_or_its_job_ends_with_92(tmp_path, listen, backend, writes, wanted):
    options = ["--backend=memory"] if backend == "memory" else []

    async def scene():
        async with cast(listen) as make:
            with daemon(tmp_path, *options, listen=listen) as served:
                await started(node := make("job", "a", "1"))
                if writes:
                    await add(node, listen)
                    await node.until(lambda state: state.work.decisions.has_store)
                served.process.kill()
            node.state.work.decisions.CopyFrom(node.desired_state.work.decisions)
            term = node.desired_state.term
            if backend == "removed":
                shutil.rmtree(folder_of(listen))
            with daemon(tmp_path, *options, listen=listen):
                await node.ended()
                await node.open()
                await node.until(lambda state: state.term != term and state.HasField("assigned"))
                if wanted:
                    assert await add(node, listen) == wanted
                    return
                assert (await Rdzvctl(listen)("store", "job", "ls")).code == 1
                assert "job runs" in (await Rdzvctl(listen)("why")).out, "a look ends no job"
                with pytest.raises(grpc.aio.AioRpcError, match="has lost its content"):
                    await add(node, listen)
                await node.until(lambda state: state.ended.exit_code == 92)

    asyncio.run(scene())


@pytest.mark.parametrize(("change", "wanted"), [("none", 2), ("options", 1), ("long ago", 1), ("no mark", 1)])
def test_a_new_launcher_continues_a_job_that_has_died_with_its_daemon(tmp_path, listen, change, wanted):
    def marks():
        return list(folder_of(listen).glob(f"*{live_marks.SUFFIX}"))

    async def scene():
        async with cast(listen) as make:
            with daemon(tmp_path, "--recovery=0.2", listen=listen) as served:
                await started(node := make("job", "a", "1"))
                await add(node, listen)
                await in_thread(until, marks, "the job is marked")
                await add(node, listen, amount=0)  # a write to the store makes the job's record durable too
                served.process.kill()
        if change == "long ago":
            os.utime(marks()[0], (0, 0))
        if change == "no mark":
            marks()[0].unlink()
        async with cast(listen) as make:
            with daemon(tmp_path, "--recovery=0.2", listen=listen):
                node = make("job", "a", "1", max_restarts=int(change == "options"))
                await node.open()
                while not node.places:
                    await asyncio.sleep(0.05)
                    if node.error is not None:  # the run id is still reserved
                        await node.open()
                await node.until(lambda state: state.HasField("waiting"))
                await node.offer()
                assert (await node.assigned()).round == wanted
                assert await add(node, listen) == wanted
                assert (await Rdzvctl(listen)("close", "job", "--yes")).code == 0
                await in_thread(until, lambda: not marks(), "an ended job has no mark")

    asyncio.run(scene())


def test_a_launcher_that_reaches_the_new_daemon_first_displaces_no_job(tmp_path, listen):
    options = ["--recovery=600", "--recovery-max=600"]

    async def scene():
        async with cast(listen) as make:
            with daemon(tmp_path, *options, listen=listen):
                await started(node := make("job", "a", "1", max_restarts=1))
            before = node.desired_state
            await node.ended()
            with daemon(tmp_path, *options, listen=listen):
                await (other := make("job", "b", "1")).open()
                assert "may still return" in (await other.ended()).details()
                await node.open()
                await node.until(lambda state: state.term != before.term and state.HasField("assigned"))
                assert (node.desired_state.job_uid, node.desired_state.assigned.round) == (before.job_uid, 1)

    asyncio.run(scene())


@pytest.mark.parametrize("backend", ["local", "memory", "folder"])
def test_the_nodes_of_a_job_with_a_store_learn_how_long_it_can_be_continued(tmp_path, listen, backend):
    folder = [f"--folder={tmp_path}/jobs", "--trust-folder"] if backend == "folder" else []

    async def story(_, make):
        await started(node := make("job", "a", "1"))
        assert not node.desired_state.work.store_kept_ms
        await add(node, listen)
        await node.until(lambda state: state.work.decisions.has_store)
        state = node.desired_state
        assert state.work.store_kept_ms == (2**32 - 1 if folder else state.lease_ms + 660_000)

    with daemon(tmp_path, f"--backend={backend}", *folder, listen=listen) as served:
        until(lambda: "serves on" in served.text(), "it leads")
        play(served, story)


def test_a_mark_that_cannot_be_removed_does_not_count(tmp_path, monkeypatch):
    monkeypatch.setattr(live_marks, "MEMORY", tmp_path)

    def read_only(*_, **__):
        raise OSError("Read-only file system")

    async def next_daemon(*seen):
        marks = live_marks.LiveMarks(lambda: str(tmp_path))
        await marks.load()
        was_live = marks.was_live("../uid", 600)
        marks.keep(seen, ())
        await marks.close()
        return was_live

    assert [asyncio.run(next_daemon("../uid")) for _ in range(2)] == [False, True]
    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", read_only)
        asyncio.run(next_daemon())
    assert not asyncio.run(next_daemon())
    assert list(tmp_path.glob("*.live")) + list(tmp_path.glob("*.void")) == []


def test_a_restart_repeats_no_alert_and_no_message(tmp_path, listen):
    events = tmp_path / "events"

    async def scene():
        async with cast(listen) as make:
            node = make("job", "a", "1")
            for number in (1, 2):
                with daemon(tmp_path, f"--on-event=cat >>{events}", listen=listen):
                    await (started(node) if number == 1 else node.open())
                    node.state.work.alerts.add(kind="loader", text=f"a loader has crashed at step {number}", round=1)
                    await node.report()
                    shown = await Rdzvctl(listen).shows(f"at step {number}", "events", "job")
                await node.ended()
            assert [shown.count(text) for text in ("round 1 formed", "at step 1", "was restarted")] == [1, 1, 1]

    asyncio.run(scene())
    assert len(events.read_text().splitlines()) == 1
