"""A real daemon without a token, and several users of its host."""

import asyncio
import contextlib
import os
import socket
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import grpc
import pytest

from rdzv import ctl
from rdzv.net import credentials, job_notes
from rdzv.net.channels import OPTIONS
from rdzv.operator import command_line
from rendezvousd.app.process import announce
from rendezvousd.common import presence
from rendezvousd.common.calls import OPERATOR, RENDEZVOUS, STORE
from rendezvousd.config.options import Address, Config
from rendezvousd.rpc.other_daemon import describe_listener
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1 import store_pb2
from tests.support import users
from tests.support.daemon import daemon
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.ctl import Make, Rdzvctl, started
from tests.support.wire.node import cast

ALICE, BOB = 1001, 1002
PRIVATE, SECRET = "Jane Doe", "0123456789abcdef-of-the-cluster"
STATE_CALLS = {"GetJob", "WatchJob", "ListJobs", "GetAccounts"}
needs_root = pytest.mark.system(users.MISSING)


@dataclass
class User:
    make: Make
    rdzvctl: Rdzvctl
    channel: grpc.aio.Channel
    page: str

    async def call(self, service, name, request):
        """Return the first reply as bytes, or the status."""
        stub = self.channel.unary_stream(f"/{service}/{name}")
        try:
            return await stub(request.SerializeToString(), metadata=presence.proof()).read()
        except grpc.aio.AioRpcError as error:
            return error.code()

    async def get(self, path, **headers):
        def read():
            try:
                request = urllib.request.Request(f"http://{self.page}{path}", headers=headers)
                with urllib.request.urlopen(request, timeout=60) as reply:
                    return reply.status, (reply.readline() if "stream" in path else reply.read()).decode()
            except urllib.error.HTTPError as error:
                with error:
                    return error.code, error.read().decode()

        return await in_thread(read)


def play(directory, story, *options, listen=""):
    """Run the story with Alice, Bob and root."""
    http = free_port()

    async def scene(port):
        async with contextlib.AsyncExitStack() as stack:
            enter, people = stack.enter_async_context, []
            for uid in (ALICE, BOB, 0):
                at, page = [(await enter(users.UsersProxy(to, uid))).endpoint for to in (port, http)]
                channel = await enter(grpc.aio.insecure_channel(at, OPTIONS))
                people.append(User(await enter(cast(at)), Rdzvctl(at), channel, page))
            await story(*people)

    with daemon(directory, f"--http=127.0.0.1:{http}", *options, listen=listen) as served:
        asyncio.run(scene(served.port))


async def fail(node):
    await node.hold(pb.FAILED, 0, pb.Failure(exit_code=3, text=f"ValueError: {PRIVATE}"))
    await node.until(lambda state: state.HasField("ended"))
    node.state.outcome_seen = node.desired_state.job_uid
    await node.until(lambda state: state.ended.may_exit)


@needs_root
@pytest.mark.parametrize("options", [(), ("--only-job=job", "--hosted-by=a", "--share-port")])
def test_another_user_sees_only_the_state_of_a_job(tmp_path, options):
    async def story(alice, bob, root):
        owner = root if options else alice
        node = owner.make("job", "private-node", "1:2")
        await started(node)
        uid = node.desired_state.job_uid
        stranger = bob.make("job", "b", "1:2")
        await stranger.open()
        assert "another user" in (await stranger.ended()).details()
        assert (stranger.error.code(), stranger.places) == (grpc.StatusCode.FAILED_PRECONDITION, [])

        for method in pb.DESCRIPTOR.services_by_name["Operator"].methods:
            fields = method.input_type.fields_by_name
            request = getattr(pb, method.input_type.name)(**{it: "job" for it in ("run_id", "host") if it in fields})
            reply = await bob.call(OPERATOR, method.name, request)
            if method.name in STATE_CALLS:
                assert (b"private" in reply, uid.encode() in reply) == (False, False), method.name
            else:
                assert reply is grpc.StatusCode.PERMISSION_DENIED, method.name
        leave = pb.LeaveRequest(run_id="job", node_uid=node.state.node_uid)
        assert await bob.call(RENDEZVOUS, "Leave", leave) is grpc.StatusCode.PERMISSION_DENIED
        assert await bob.call(OPERATOR, "WatchEvents", pb.WatchEventsRequest()) is grpc.aio.EOF
        for words in (["jobs"], ["status", "job"]):
            ended = await bob.rdzvctl(*words)
            assert (ended.code, "another user" in ended.out) == (0, True), ended
        for words in (["why", "job"], ["describe", "job"], ["store", "job", "ls"]):
            assert "another user" in (await bob.rdzvctl(*words)).error, words
        of_worker = store_pb2.SetRequest(scope=store_pb2.Scope(run_id="job", job_uid=uid), key="k", value=b"v")
        assert await bob.call(STORE, "Set", of_worker) == b""

        assert (await bob.get("/metrics"))[0] == 200
        for reader in (owner, root):
            assert (await reader.rdzvctl("store", "job", "ls")).out.split()[-3] == "k"
            assert "private-node" in (await reader.rdzvctl("events", "job")).out
            assert "private-node" in (await reader.get("/api/job?id=job"))[1]
        assert (await bob.get("/api/job?id=job"))[0] == 403
        assert "another user" in (await bob.get("/api/job?id=job&uid=0123"))[1]
        assert (await alice.rdzvctl("cordon", "host")).code == 1
        assert (await root.rdzvctl("cordon", "host")).code == 0
        assert (await owner.rdzvctl("close", "job", "--yes")).code == 0

    play(tmp_path, story, *options)


@needs_root
def test_an_ended_job_stays_its_users_when_another_one_takes_the_run_id(tmp_path):
    async def story(alice, bob, _):
        async def reads(user, uid):
            pages = ("job", "ended", "job?id=job", f"job?id=job&uid={uid}", f"round?id=job&number=1&uid={uid}")
            texts = [(await user.get(f"/api/{page}"))[1] for page in pages]
            texts += [(await user.rdzvctl(*words)).out for words in (["why", "job"], ["jobs", "--all", "-o", "json"])]
            return [PRIVATE in text for text in texts]

        first = alice.make("job", "a", "1")
        await started(first)
        await fail(first)
        uid = first.desired_state.job_uid
        assert (await reads(alice, uid))[3:6] == [True] * 3
        assert not any(await reads(bob, uid))
        assert (await bob.rdzvctl("status", "job")).out.startswith("job is failed")
        await first.close()
        second = bob.make("job", "b", "1")
        while not second.desired_state.job_uid:  # it retries, as a launcher does
            await second.open()
            await asyncio.sleep(0.1)
        assert second.desired_state.job_uid != uid
        assert not any(await reads(bob, uid))
        assert (await reads(alice, uid))[3:5] == [True] * 2
        assert (await alice.rdzvctl("close", "job", "--yes")).code == 1

    play(tmp_path, story, "--lease-intervals=3")


@needs_root
def test_a_stored_ended_job_stays_its_users(tmp_path):
    async def before(alice, *_):
        await started(node := alice.make("job", "a", "1"))
        await fail(node)

    async def after(alice, bob, _):
        assert PRIVATE in (await alice.rdzvctl("why", "job")).out
        assert "no launcher of job has sent lines" in (await alice.rdzvctl("logs", "job")).error
        for command in ("why", "logs"):
            assert "another user" in (await bob.rdzvctl(command, "job")).error
        assert (await bob.get("/api/job?id=job"))[0] == 403

    listen = f"127.0.0.1:{free_port()}"
    for story in (before, after):
        play(tmp_path, story, listen=listen)


@needs_root
def test_a_job_keeps_its_user_across_a_restart_of_the_daemon(tmp_path):
    async def before(alice, *_):
        await alice.rdzvctl.shows("no job", "jobs")  # until the daemon leads
        await started(alice.make("job", "a", "1"))

    async def after(alice, bob, _):
        await bob.rdzvctl.shows("another user", "jobs")
        assert [(await user.rdzvctl("close", "job", "--yes")).code for user in (bob, alice)] == [1, 0]

    for story in (before, after):
        play(tmp_path, story, "--backend=folder", f"--folder={tmp_path / 'state'}")


@needs_root
def test_no_web_site_reads_a_job_through_the_browser_of_its_user(tmp_path):
    async def story(alice, *_):
        await started(alice.make("job", "a", "1"))
        for name in ("localhost:9000", "LOCALHOST", "[::1]:9000", "10.0.0.7", socket.gethostname()):
            assert (await alice.get("/api/job?id=job", Host=name))[0] == 200, name
        for name in ("site.example:8080", "localhost.site.example", "127.0.0.1.site.example", "[", "a:b"):
            assert (await alice.get("/api/job?id=job", Host=name))[0] == 403, name
        assert [(await alice.get(path, Host="head.example"))[0] for path in ("/metrics", "/healthz")] == [200, 200]

    play(tmp_path, story)


@needs_root
def test_insecure_stays_open(tmp_path):
    async def story(alice, bob, _):
        await started(alice.make("job", "a", "2"), bob.make("job", "b", "2"))
        assert (await bob.get("/api/job?id=job", Host="head.example"))[0] == 200
        assert (await bob.rdzvctl("cordon", "host")).code == 0

    play(tmp_path, story, "--insecure")


@contextlib.contextmanager
def listener(uid):
    """Yield the port of a server of this user, and the tokens that it has received."""
    tokens = []

    class Refuser(grpc.GenericRpcHandler):
        def service(self, details):
            tokens.extend(value for key, value in details.invocation_metadata if key == "authorization")
            return grpc.unary_unary_rpc_method_handler(lambda _, it: it.abort(grpc.StatusCode.UNAUTHENTICATED, "no"))

    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [Refuser()])
        os.seteuid(uid)
        try:
            port = server.add_insecure_port("127.0.0.1:0")
        finally:
            os.seteuid(0)
        server.start()
        try:
            yield port, tokens
        finally:
            server.stop(0).wait()


@needs_root
@pytest.mark.parametrize(("uid", "is_named", "is_sent"), [(BOB, False, False), (BOB, True, True), (0, False, True)])
def test_a_guessed_endpoint_of_another_user_gets_no_token(monkeypatch, capsys, uid, is_named, is_sent):
    monkeypatch.setenv(credentials.TOKEN, SECRET)
    monkeypatch.setattr(job_notes, "read_all", list)
    with listener(uid) as (port, tokens):
        monkeypatch.setattr(command_line, "DEFAULT_ENDPOINT", f"127.0.0.1:{port}")
        assert ctl.run(["jobs"], {"RENDEZVOUSD_ENDPOINT": f"127.0.0.1:{port}"} if is_named else {}) == 1
        if not is_named:
            describe_listener(port, SECRET)
    assert bool(tokens) == is_sent
    assert ("name your daemon with --endpoint" in capsys.readouterr().err) != is_sent


@pytest.mark.parametrize(("host", "words"), [("127.0.0.1", "can connect"), ("::", "is served, apart from the health")])
def test_the_first_lines_are_true_of_both_ports(capsys, host, words):
    config = Config(http=Address(host, 8080))
    announce(config, list(config.addresses))
    assert f"only this machine {words}" in capsys.readouterr().out
