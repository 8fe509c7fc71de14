"""What every arbiter promises, on a real etcd and in a real folder."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import zlib

import msgspec
import pytest
from msgspec.structs import replace

from rdzv.net.arbiters import parse_place
from rdzv.net.resolver import Resolver
from rendezvousd.common import aio
from rendezvousd.common.hints import Hint, etcd_prefix
from rendezvousd.common.model import Outcome
from rendezvousd.config.load import load
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.events import TimePassed
from rendezvousd.core.membership.state import Ending
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import Envelope
from rendezvousd.leader.etcd_arbiter import EtcdArbiter
from rendezvousd.leader.folder_arbiter import FolderArbiter
from rendezvousd.leader.tenure import RECORDS, Tenure
from tests.support.etcd import etcd, until
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.etcd_records import job

TTL_S = 60  # so that no term ends by itself on a busy machine


class Place:
    """Where the candidates of one test meet."""

    def __init__(self, url, options):
        self.resolver = Resolver(parse_place(url), "run")
        self._config = load(["--only-job=run", *options], {})

    @contextlib.asynccontextmanager
    async def term(self, *, retires=False):
        """`retires`: the block removes the leader's key, so the term may notice its end before the block does."""
        config = self._config
        if config.backend == "etcd":
            arbiter = EtcdArbiter(config.etcd, "here:1", lambda *_: None)
        else:
            arbiter = await FolderArbiter.open(config, print)
        try:
            async with arbiter.term() as storage:
                storage.found = {it.job.run_id: it for it in await storage.backend.load(7.0)}
                yield storage
        except NotLeader:
            if not retires:
                raise
        finally:
            await arbiter.close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with etcd(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture(params=["etcd", "folder"])
def place(request, tmp_path):
    if request.param == "folder":
        return Place(
            f"file://{tmp_path}",
            ["--backend=folder", f"--folder={tmp_path}", "--trust-folder", f"--folder-ttl={TTL_S}"],
        )
    (endpoint,), prefix = request.getfixturevalue("cluster").endpoints, f"/{tmp_path.name}"
    options = ["--backend=etcd", f"--etcd-endpoints={endpoint}", f"--etcd-prefix={etcd_prefix(prefix, 'run')}"]
    return Place(f"etcd://{endpoint}{prefix}", [*options, f"--leader-ttl={TTL_S}"])


def test_jobs_are_written_found_again_and_removed(place):
    async def story():
        names = ["a", "a/1", "a%2F1", "", "jobs/a/head", "ü\n", "../a"]
        async with place.term() as storage:
            for name in names:
                await storage.backend.write(job(name, nodes=2), expected=0)
        while names:
            async with place.term() as storage:
                assert {name: it.job.uid for name, it in storage.found.items()} == {it: f"uid of {it}" for it in names}
                assert all(it.job.running.sealed_at == 7.0 for it in storage.found.values())
                name = names.pop()
                await storage.backend.delete(name, expected=storage.found[name].revision)
        async with place.term() as storage:
            assert storage.found == {}

    aio.run(story())


@pytest.mark.parametrize("nodes", [3, 1000])
def test_each_write_builds_on_the_last_and_an_unchanged_job_causes_none(place, nodes):
    async def story():
        async with place.term() as storage:
            now, revision = job(nodes=nodes), 0
            for restarts in range(40):
                now = replace(now, watermark=replace(now.watermark, restarts_used=restarts))
                revision = await storage.backend.write(now, expected=revision)
            assert await storage.backend.write(replace(now, began_at=3.0), expected=revision) == revision
            with pytest.raises(NotLeader, match=f"is at revision {revision}, not 3"):
                await storage.backend.write(now, expected=3)
        async with place.term() as storage:
            assert storage.found["run"].job.watermark == now.watermark
            assert storage.found["run"].job.round.seats == now.round.seats

    aio.run(story())


def test_stores_are_separate_and_are_removed_with_their_jobs(place):
    async def story():
        async with place.term() as storage:
            stores = storage.stores("stores")
            await asyncio.gather(*(stores.write(uid, {"a": b"1", "b": b"\0\xff", "": b""}) for uid in "wxyz"))
            await storage.stores("history").write("w", {"a": b"other"})
            await stores.write("x", {"a": None, "c": b"3", "never there": None})
            await stores.drop("y")
            await stores.sweep(["x", "y", "z"])
        async with place.term() as storage:
            assert await storage.stores("stores").load_all() == {
                "x": {"b": b"\0\xff", "c": b"3", "": b""},
                "z": {"a": b"1", "b": b"\0\xff", "": b""},
            }
            assert await storage.stores("history").load("w") == {"a": b"other"}

    aio.run(story())


def test_one_candidate_leads_and_the_next_follows_without_a_wait(place):
    async def story():
        terms = []

        async def second():
            async with place.term() as storage:
                terms.append(storage)
                with pytest.raises(NotLeader):
                    terms[0].check()

        async with place.term() as storage:
            terms.append(storage)
            waiting = asyncio.ensure_future(second())
            for count in range(20):
                await storage.stores("stores").write("x", {"count": b"%d" % count})
            assert terms == [storage]
        await waiting
        assert len(terms) == 2

    aio.run(story())


def test_clients_find_the_leader_and_only_the_outcome_outlives_the_job(place):
    async def story():
        async with place.term(retires=True) as storage:
            await storage.backend.write(job(nodes=2), expected=0)
            await storage.stores("stores").write("x", {"a": b"1"})
            await storage.publish(Hint("[::1]:7", "ab", 3))
            await until(lambda: place.resolver.hint().round == 3)
            assert str(await in_thread(place.resolver.leader)) == "[::1]:7"
            assert place.resolver.run_ids() == ["run"]
            await storage.retire(b"the end", 300.0)
        with pytest.raises(OSError, match="no daemon leads job 'run'"):
            place.resolver.leader()
        assert place.resolver.run_ids() == []
        async with place.term() as storage:
            assert (storage.found, await storage.stores("stores").load_all()) == ({}, {})
            outcome, age_s = await storage.outcome()
            assert outcome == b"the end"
            assert 0 <= age_s < 100
            await storage.drop_outcome()
            assert await storage.outcome() is None

    aio.run(story())


@pytest.mark.parametrize("is_new", [False, True])
def test_a_daemon_that_ends_during_a_write_keeps_only_the_outcome_unless_a_new_job_began(place, monkeypatch, is_new):
    config = load(["--only-job=run", "--hosted-by=b", "--backend=folder", "--folder=/unused"], {})

    async def story():
        async with place.term(retires=True) as storage:
            engine, writing = Engine(storage.backend, config.timing, config.limits), asyncio.Event()
            ending = Ending(outcome=Outcome.SUCCEEDED, at=engine.now(), exit_code=0, cause=None)
            ended, write = replace(job("run"), ending=ending), storage.backend.write
            engine.take_over(ended, await write(ended, expected=0), engine.now())

            async def write_without_a_reply(*arguments, **more):
                await write(*arguments, **more)
                writing.set()
                await asyncio.Future()

            async def serve():
                async with Tenure(config, engine, storage, 1.0, "here:1").kept():
                    await engine.run()

            changed = replace(job("run"), uid="new") if is_new else replace(ended, arrivals=9)
            monkeypatch.setattr(storage.backend, "write", write_without_a_reply)
            monkeypatch.setattr(engine, "_fold", lambda *_: changed)
            serving = asyncio.create_task(serve())
            engine._post("run", Envelope(TimePassed()))
            await writing.wait()
            serving.cancel()
            await asyncio.wait([serving])
        async with place.term() as storage:
            return [it.job.uid for it in storage.found.values()], await storage.outcome() is not None

    monkeypatch.setattr("rendezvousd.leader.tenure.LAST_WRITE_S", TTL_S)
    assert aio.run(story()) == ((["new"], False) if is_new else ([], True))


@pytest.mark.parametrize("version", [None, b"2"])
def test_the_notes_and_the_outcome_of_a_leader_have_a_version(place, version, caplog):
    async def story():
        config = load(["--only-job=run", "--hosted-by=b", "--backend=folder", "--folder=/unused"], {})
        async with place.term(retires=True) as storage:
            await storage.retire(zlib.compress(msgspec.msgpack.encode({"version": 2})), 300.0)
        async with place.term() as storage:
            notes = storage.stores("tenure")
            await notes.write(RECORDS, {"version": version, "host": b"a", "handed-over": b"r"})
            engine = Engine(storage.backend, config.timing, config.limits)
            assert await Tenure(config, engine, storage, 1.0, "here:1").begin([]) == []
            return await notes.load(RECORDS)

    kept = {} if version else {"handed-over": b"r"}
    assert aio.run(story()) == {"version": b"1", "host": b"b", "address": b"here:1 b", **kept}
    assert ("notes have version 2, and this daemon reads version 1" in caplog.text) is bool(version)
    assert "the outcome of the last job has version 2" in caplog.text


# The beat is later than any of the leader, which removes older hints.
@pytest.mark.parametrize(
    ("text", "seen"),
    [("99999,3,ab,host%3A7,more", "host:7"), ("v2,x", "has format 2, and this version reads 1: upgrade")],
)
def test_a_hint_may_gain_fields_and_a_newer_version_is_named(place, monkeypatch, text, seen):
    def look():
        try:
            return place.resolver.hint().address
        except OSError as error:
            return str(error)

    async def story():
        async with place.term() as storage:
            await storage.publish(Hint())
            await until(lambda: seen in look())

    monkeypatch.setattr(Hint, "__str__", lambda _: text)
    aio.run(story())


def test_each_address_of_a_name_of_etcd_is_tried(cluster, monkeypatch):
    hosts = [*(f"127.0.0.{number}" for number in range(2, 9)), "127.0.0.1"]  # etcd listens at the last
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, port, **__: [(0, 0, 0, "", (it, port)) for it in hosts])
    monkeypatch.setattr("rdzv.net.etcd_reader.random.shuffle", lambda _: None)
    assert Resolver(parse_place(f"etcd://etcd.test:{cluster.members[0].client_port}"), "run").hint(60) == Hint()


def test_a_password_that_is_no_text_is_named(tmp_path):
    (tmp_path / "password").write_bytes(b"f\xfcr")
    place = parse_place(f"etcd://127.0.0.1:{free_port()}?user=root&password_file={tmp_path}/password")
    with pytest.raises(OSError, match=r"save the file as UTF-8: .*password"):
        Resolver(place, "run").hint(60)
