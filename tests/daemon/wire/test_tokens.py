"""Tokens and TLS on a real daemon."""

from __future__ import annotations

import asyncio
import http.client
import os
import signal
import ssl
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from rdzv.net import credentials
from rdzv.net.endpoints import parse_endpoint
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1 import store_pb2
from tests.support import needs
from tests.support.certificates import make_certificate, make_certificates
from tests.support.daemon import daemon
from tests.support.e2e.harness import until
from tests.support.ports import free_port
from tests.support.wire.ctl import Rdzvctl
from tests.support.wire.node import arrive, cast

SECRETS = {role: f"{role}-0123456789abcdef" for role in ("node", "operator", "reader", "other")}
FILE = f"""# for the test
launchers:node:train-*:{SECRETS["node"]}
alice:operator,reader:*:{SECRETS["operator"]}
page:reader:*:{SECRETS["reader"]}
bob:node,operator,reader:bob-*:{SECRETS["other"]}
"""


def call(endpoint: str, method: str, request: Any, secret: str = "") -> str:
    """Return "OK", or the status code with which the daemon refuses the call."""
    metadata = (("authorization", f"Bearer {secret}"),) if secret else ()
    with grpc.insecure_channel(endpoint) as channel:
        stub = channel.unary_unary(f"/{method}", request_serializer=type(request).SerializeToString)
        try:
            stub(request, timeout=30, metadata=metadata)
        except grpc.RpcError as error:
            name: str = error.code().name
            return name
    return "OK"


def test_each_call_needs_a_token_with_its_role_for_its_job(tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text(FILE)
    listed, job = pb.ListJobsRequest(), pb.GetJobRequest(run_id="train-1")
    operator, store = "rendezvousd.v1.Operator", "rendezvousd.v1.Store"
    with daemon(tmp_path, f"--token-file={tokens}") as served:

        def code(method: str, request: Any, role: str = "") -> str:
            return call(served.endpoint, method, request, SECRETS.get(role, role))

        assert code(f"{operator}/ListJobs", listed) == "UNAUTHENTICATED"
        assert code(f"{operator}/ListJobs", listed, "wrong") == "UNAUTHENTICATED"
        assert code(f"{operator}/ListJobs", listed, "node") == "PERMISSION_DENIED"
        assert code(f"{operator}/ListJobs", listed, "other") == "OK"
        assert code(f"{operator}/ListJobs", listed, "reader") == "OK"
        assert code(f"{operator}/GetJob", job, "reader") == "NOT_FOUND", "it is allowed, and there is no such job"
        assert code(f"{operator}/GetJob", job, "other") == "PERMISSION_DENIED"
        assert code(f"{operator}/Close", pb.CloseRequest(run_id="train-1"), "reader") == "PERMISSION_DENIED"
        assert code(f"{operator}/Close", pb.CloseRequest(run_id="train-1"), "operator") == "NOT_FOUND"
        assert code("rendezvousd.v1.Rendezvous/GetDaemon", pb.GetDaemonRequest(), "node") == "OK"

        mine = store_pb2.GetRequest(scope=store_pb2.Scope(run_id="train-1"), key="k")
        worker = credentials.worker_token("train-1", {credentials.TOKEN: SECRETS["node"]})
        assert code(f"{store}/Get", mine, worker) not in ("UNAUTHENTICATED", "PERMISSION_DENIED")
        mine.scope.run_id = "train-2"
        assert code(f"{store}/Get", mine, worker) == "PERMISSION_DENIED"
        assert code(f"{operator}/GetJob", job, worker) == "PERMISSION_DENIED"

        text = served.text()
        assert "a call is refused" in text
        assert not any(secret in text for secret in SECRETS.values())

        (tmp_path / "new").write_text("nonsense\n")
        (tmp_path / "new").replace(tokens)  # a slow write leaves the file empty, which revokes all tokens
        until(
            lambda: code(f"{operator}/ListJobs", listed, "reader") == "OK" and "old tokens" in served.text(), "it warns"
        )
        tokens.write_text("new:reader:*:another-0123456789\n")
        until(lambda: code(f"{operator}/ListJobs", listed, "another-0123456789") == "OK", "the file is read again")
        assert code(f"{operator}/ListJobs", listed, "reader") == "UNAUTHENTICATED"


def reply(endpoint: str, method: str, request: Any) -> str:
    """Call with the token and certificates of the environment. Return "OK", or the status code and its text."""
    channel = credentials.channel(parse_endpoint(endpoint), ())
    try:
        stub = channel.unary_unary(f"/rendezvousd.v1.{method}", request_serializer=type(request).SerializeToString)
        stub(request, timeout=30, metadata=credentials.metadata())
    except grpc.RpcError as error:
        return f"{error.code().name}: {error.details()}"
    finally:
        channel.close()
    return "OK"


def test_tls_checks_both_sides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_certificates(tmp_path)
    options = ("--tls-cert=server.crt", "--tls-key=server.key", "--tls-client-ca=ca.crt")
    monkeypatch.chdir(tmp_path)
    with daemon(tmp_path, *options) as served:

        def asked() -> str:
            return reply(served.endpoint, "Rendezvous/GetDaemon", pb.GetDaemonRequest()).partition(":")[0]

        assert asked() == "UNAVAILABLE", "without TLS"
        monkeypatch.setenv(credentials.CA, "ca.crt")
        assert asked() == "UNAVAILABLE", "without a certificate"
        monkeypatch.setenv(credentials.CERT, "client.crt")
        monkeypatch.setenv(credentials.KEY, "client.key")
        assert asked() == "OK"


def test_a_certificate_has_the_roles_of_the_line_that_names_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    make_certificates(tmp_path)
    make_certificate(tmp_path, "trainer", names="URI:spiffe://example.org/ns/train/sa/nodes")
    for name in ("alice", "stranger"):
        make_certificate(tmp_path, name)
    tokens = tmp_path / "tokens"
    tokens.write_text(
        "trainers:node:train-*:spiffe://example.org/ns/train/*\n"
        "alice:operator,reader:*:cn=alice\n"
        f"page:reader:*:{SECRETS['reader']}\n"
    )
    options = ("--tls-cert=server.crt", "--tls-key=server.key", "--tls-client-ca=ca.crt", "--token-file=tokens")
    monkeypatch.setenv(credentials.CA, "ca.crt")
    listed, get = pb.ListJobsRequest(), store_pb2.GetRequest(scope=store_pb2.Scope(run_id="train-1"), key="k")
    with daemon(tmp_path, *options) as served:

        def asked(client: str, method: str, request: Any) -> str:
            monkeypatch.setenv(credentials.CERT, f"{client}.crt")
            monkeypatch.setenv(credentials.KEY, f"{client}.key")
            return reply(served.endpoint, method, request)

        assert asked("alice", "Operator/ListJobs", listed) == "OK"
        assert asked("alice", "Operator/Close", pb.CloseRequest(run_id="x")).startswith("NOT_FOUND")
        assert asked("trainer", "Operator/ListJobs", listed).startswith("PERMISSION_DENIED: token trainers does not")
        assert "'train-1'" in asked("trainer", "Store/Get", get), "it is allowed, and there is no such job"
        get.scope.run_id = "other"
        assert asked("trainer", "Store/Get", get) == "PERMISSION_DENIED: token trainers is not for job 'other'"
        why = "UNAUTHENTICATED: no line of the daemon's token file names this certificate: cn=stranger"
        assert asked("stranger", "Operator/ListJobs", listed) == why
        monkeypatch.setenv(credentials.TOKEN, "cn=alice")
        assert asked("stranger", "Operator/ListJobs", listed).endswith("the token is not valid on this daemon")


def test_a_reader_gets_the_series_of_its_own_jobs_with_the_name_of_their_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def states(role: str) -> set[str]:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {SECRETS[role]}"})
            lines = connection.getresponse().read().decode().splitlines()
        return {line for line in lines if line.startswith("rendezvousd_job_state")}

    async def join(endpoint: str) -> tuple[set[str], set[str]]:
        async with cast(endpoint) as make:
            for role, run_id in (("node", "train-1"), ("other", "bob-1")):
                monkeypatch.setenv("RENDEZVOUSD_TOKEN", SECRETS[role])
                await arrive(make(run_id, "a", "2"))
            return states("other"), states("reader")

    tokens, port = tmp_path / "tokens", free_port()
    tokens.write_text(FILE)
    with daemon(tmp_path, f"--token-file={tokens}", f"--http=127.0.0.1:{port}") as served:
        of_bob, of_all = asyncio.run(join(served.endpoint))
    assert of_bob == {'rendezvousd_job_state{run_id="bob-1",state="waiting",token="bob"} 1.0'}
    assert of_all - of_bob == {'rendezvousd_job_state{run_id="train-1",state="waiting",token="launchers"} 1.0'}


def test_the_page_needs_a_token_too(tmp_path: Path) -> None:
    tokens, port = tmp_path / "tokens", free_port()
    tokens.write_text(FILE)
    with daemon(tmp_path, f"--token-file={tokens}", f"--http=127.0.0.1:{port}"):

        def status(path: str, role: str = "", **more: str) -> int:
            headers = {"Authorization": f"Bearer {SECRETS[role]}"} if role else {}
            with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
                connection.request("GET", path, headers={**headers, **more})
                return connection.getresponse().status

        assert status("/healthz") == 200
        assert status("/") == 303, "to the login form"
        assert [status(path) for path in ("/login", "/api/job", "/metrics")] == [200, 401, 401]
        assert [status(path, "reader") for path in ("/", "/api/job", "/metrics")] == [200, 200, 200]
        assert status("/api/job", "node") == 401
        assert [status(f"/login?token={SECRETS[name]}") for name in ("reader", "operator")] == [303, 401]
        assert [status(f"/api/job{job}", "other") for job in ("", "?id=train-1", "?id=bob-1")] == [200, 403, 404]

        form = {"Content-Type": "application/x-www-form-urlencoded"}
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("POST", "/login", body=f"token={SECRETS['reader']}", headers=form)
            reply = connection.getresponse()
        cookie = reply.headers["Set-Cookie"]
        assert (reply.status, "HttpOnly" in cookie, "SameSite=Lax" in cookie) == (303, True, True)
        assert status("/api/job", Cookie=cookie.partition(";")[0]) == 200


def test_the_page_uses_the_certificate_of_the_daemon(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    port = free_port()
    options = (f"--tls-cert={tmp_path / 'server.crt'}", f"--tls-key={tmp_path / 'server.key'}")
    with daemon(tmp_path, *options, f"--http=127.0.0.1:{port}") as served:
        assert f"health checks: https://127.0.0.1:{port}" in served.text()
        trusting = ssl.create_default_context(cafile=tmp_path / "ca.crt")
        with closing(http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=trusting)) as connection:
            connection.request("GET", "/healthz")
            assert connection.getresponse().status == 200
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/healthz")
            with pytest.raises((http.client.HTTPException, OSError)):
                connection.getresponse()


def test_tokens_are_created_and_revoked_while_the_daemon_runs(tmp_path: Path) -> None:
    file = f"--file={tmp_path / 'tokens'}"
    rdzvctl = Rdzvctl("127.0.0.1:1")
    assert rdzvctl.run("token", "list", file).code == 3
    first = rdzvctl.run("token", "create", "page", "--roles=reader", file).out.strip()
    assert (tmp_path / "tokens").stat().st_mode & 0o777 == 0o600
    with daemon(tmp_path, f"--token-file={tmp_path / 'tokens'}") as served:

        def code(secret: str) -> str:
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv(credentials.TOKEN, secret)
                return reply(served.endpoint, "Operator/ListJobs", pb.ListJobsRequest()).partition(":")[0]

        assert code(first) == "OK"
        second = rdzvctl.run("token", "create", "alice", "--roles=reader,operator", file).out.strip()
        assert rdzvctl.run("token", "create", "alice", file).code == 2
        assert rdzvctl.run("token", "list", file).out == "page: reader, jobs *\nalice: reader,operator, jobs *\n"
        until(lambda: code(second) == "OK", "the second token is valid")
        root = grpc.ssl_channel_credentials((tmp_path / "tokens.crt").read_bytes())
        with grpc.secure_channel(served.endpoint, root, [("grpc.ssl_target_name_override", "rendezvousd")]) as channel:
            watch = channel.unary_stream(
                "/rendezvousd.v1.Operator/WatchEvents", request_serializer=pb.WatchEventsRequest.SerializeToString
            )
            following = [
                watch(pb.WatchEventsRequest(follow=True), metadata=(("authorization", f"Bearer {secret}"),))
                for secret in (first, second)
            ]
            assert rdzvctl.run("token", "revoke", "page", file).code == 0
            with pytest.raises(grpc.RpcError, match="the token is not valid on this daemon"):
                next(following[0])
            assert following[1].is_active()
        assert code(first) == "UNAUTHENTICATED"
        assert code(second) == "OK"


@pytest.mark.system(needs.root())
def test_root_leaves_the_token_file_to_the_user_of_the_daemon(tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text(FILE)
    tokens.chmod(0o640)
    os.chown(tokens, 1234, 2345)
    rdzvctl = Rdzvctl("127.0.0.1:1")
    for command in (("create", "eve"), ("revoke", "eve")):
        assert rdzvctl.run("token", *command, f"--file={tokens}").code == 0
        found = tokens.stat()
        assert (found.st_uid, found.st_gid, found.st_mode & 0o777) == (1234, 2345, 0o640)


def test_sighup_lets_the_daemon_read_its_tokens_again(tmp_path: Path) -> None:
    """Also if the file looks unchanged."""
    tokens = tmp_path / "tokens"
    tokens.write_text(f"a:reader:*:{SECRETS['reader']}\n")
    before = tokens.stat()
    with daemon(tmp_path, f"--token-file={tokens}") as served:
        with tokens.open("r+") as file:
            file.write(f"a:reader:*:{SECRETS['reader'].upper()}\n")
        os.utime(tokens, ns=(before.st_atime_ns, before.st_mtime_ns))
        served.send(signal.SIGHUP)
        request = pb.ListJobsRequest()
        until(
            lambda: (
                call(served.endpoint, "rendezvousd.v1.Operator/ListJobs", request, SECRETS["reader"].upper()) == "OK"
            ),
            "the new token is valid",
        )


def test_reflection_needs_a_token_of_a_reader(tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text(FILE)
    with daemon(tmp_path, f"--token-file={tokens}") as served, grpc.insecure_channel(served.endpoint) as channel:

        def services(role: str) -> int:
            stub = reflection_pb2_grpc.ServerReflectionStub(channel)
            asked = iter([reflection_pb2.ServerReflectionRequest(list_services="*")])
            replies = stub.ServerReflectionInfo(asked, metadata=(("authorization", f"Bearer {SECRETS[role]}"),))
            return len(next(replies).list_services_response.service)

        assert services("reader") > 3
        with pytest.raises(grpc.RpcError, match="does not have the role"):
            services("node")
