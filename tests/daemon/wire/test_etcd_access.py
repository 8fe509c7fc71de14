"""Access to etcd: tokens, passwords, and certificates that change while the daemon runs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import ssl
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from rendezvousd.backends.etcd_client import Access, EtcdClient, Secrets, prefix_end
from rendezvousd.backends.etcd_errors import EtcdError, EtcdRefused, EtcdTrouble
from rendezvousd.common import aio
from rendezvousd.config.load import ConfigError, load
from rendezvousd.config.options import EtcdOptions
from rendezvousd.leader.etcd_arbiter import access
from tests.support import needs
from tests.support.daemon import DaemonProcess, daemon
from tests.support.etcd import PATIENCE_S, EtcdCluster, EtcdMember, connected, etcd, failing, put, trouble, until
from tests.support.proxy import Proxy
from tests.support.wire.secured_etcd import Authority, lock_up, speak_tls

PROGRAMS = pytest.mark.parametrize("program", needs.each_etcd())
PREFIX = b"/k/"


# ------------------------------------------------------------------------------------------- users and their tokens


def as_user(name: str, password: str, *endpoints: str) -> Access:
    return Access(endpoints=endpoints, user=name, secrets=lambda: Secrets(password=password))


@PROGRAMS
@pytest.mark.xdist_group("waiting")
def test_an_expired_token_is_renewed_for_calls_leases_and_watches(tmp_path: Path, program: Path | None) -> None:
    """etcd forgets a token that was not used for two seconds, and logs it; newer versions at debug level."""

    def expired() -> int:
        return (tmp_path / "m0.log").read_text().count("deleted a simple token")

    async def story(cluster: EtcdCluster) -> None:
        (member,) = cluster.members
        async with (
            Proxy(member.client_port) as cable,
            connected(as_user("root", "root's", cable.endpoint)) as client,
        ):
            await client.txn(put(b"a"))  # no authentication yet
            lock_up(member)
            lease, _ = await client.grant(300)
            await until(lambda: expired() == 1)
            assert (await client.txn(put(PREFIX + b"1"))).succeeded
            await until(lambda: expired() == 2)
            assert await client.keep_alive(lease) > 0
            await asyncio.gather(*(client.range(b"a") for _ in range(20)))
            await until(lambda: expired() == 3)  # one token was made for all twenty
            async with contextlib.aclosing(client.watch(PREFIX, prefix_end(PREFIX), after=1)) as changes:
                assert [event.kv.key for event in await anext(changes)] == [PREFIX + b"1"]
                await until(lambda: expired() == 4)
                cable.cut()
                following = asyncio.ensure_future(anext(changes))
                async with connected(as_user("root", "root's", member.endpoint)) as other:
                    await other.txn(put(PREFIX + b"2"))
                assert [event.kv.key for event in await following] == [PREFIX + b"2"]

    with etcd(tmp_path, "--auth-token-ttl=2", "--logger=zap", "--log-level=debug", program=program) as cluster:
        aio.run(story(cluster))


@PROGRAMS
def test_a_wrong_password_a_missing_one_and_a_forbidden_key_have_different_errors(
    tmp_path: Path, program: Path | None
) -> None:
    async def story(cluster: EtcdCluster) -> None:
        lock_up(cluster.members[0])
        for user, password, wanted in (
            ("root", "wrong", EtcdTrouble.PASSWORD),
            ("", "", EtcdTrouble.PASSWORD),
            ("guest", "guest's", EtcdTrouble.DENIED),
        ):
            async with connected(as_user(user, password, *cluster.endpoints)) as client:
                failure = await failing(client, put(b"a"))
                assert isinstance(failure, EtcdRefused)
                assert (failure.trouble, failure.passing) == (wanted, True)
                assert wanted.value in client.health.describe()
        async with connected(as_user("guest", "guest's", *cluster.endpoints)) as client:
            with pytest.raises(EtcdRefused) as caught:
                await anext(client.watch(PREFIX, after=1))
            assert caught.value.trouble is EtcdTrouble.DENIED

    with etcd(tmp_path, program=program) as cluster:
        aio.run(story(cluster))


def test_a_changed_password_is_read_again(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        (member,) = cluster.members
        file = tmp_path / "password"
        file.write_text("wrong\n")
        options = EtcdOptions(endpoints=cluster.endpoints, user="root", password_file=str(file))
        lock_up(member)
        async with connected(access(options)) as client:
            assert (await failing(client, put(b"a"))).trouble is EtcdTrouble.PASSWORD
            file.write_text("root's\n")
            assert (await client.txn(put(b"a"))).succeeded

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


# -------------------------------------------------------------------------------------------------------------- TLS


def shows_certificate(member: EtcdMember) -> bool:
    with contextlib.suppress(OSError):
        return bool(ssl.get_server_certificate(("127.0.0.1", member.client_port), timeout=PATIENCE_S))
    return False


def tls_access(member: EtcdMember, ca: Path, certificate: Path | None = None) -> Access:
    cert, key = ("", "") if certificate is None else (f"{certificate}.pem", f"{certificate}.key")
    return access(EtcdOptions(endpoints=(member.endpoint,), ca=str(ca), cert=cert, key=key))


@PROGRAMS
def test_each_tls_mistake_has_its_own_error_text(tmp_path: Path, program: Path | None) -> None:
    ca, other = Authority(tmp_path), Authority(tmp_path, "other")
    good, elsewhere, late = ca.sign("good"), ca.sign("elsewhere", san="DNS:elsewhere"), ca.sign("late", days=-1)
    strange = other.sign("strange")
    (tmp_path / "torn.pem").write_bytes(good.with_suffix(".pem").read_bytes())
    (tmp_path / "torn.key").write_bytes(late.with_suffix(".key").read_bytes())

    async def reports_tls_error(member: EtcdMember, tls: Access, words: str) -> None:
        async with connected(tls) as client:
            await trouble(client, EtcdTrouble.UNREACHABLE, words)

    async def works(member: EtcdMember, tls: Access) -> None:
        async with connected(tls) as client:
            assert (await client.persist(lambda: client.txn(put(b"a")))).succeeded

    async def story(member: EtcdMember) -> None:
        plain = Access(endpoints=(member.endpoint,))
        await reports_tls_error(
            member, tls_access(member, ca.pem), "if this port does not use TLS, leave out --etcd-ca"
        )
        speak_tls(member, good)
        await works(member, tls_access(member, ca.pem))
        await reports_tls_error(member, plain, "if this port uses TLS, set --etcd-ca")
        await reports_tls_error(member, tls_access(member, other.pem), "not signed by the CA in --etcd-ca")
        await reports_tls_error(member, tls_access(member, ca.pem.with_suffix(".key")), "not all PEM")
        await reports_tls_error(
            member, tls_access(member, ca.pem, tmp_path / "torn"), "the key is not the certificate's"
        )
        speak_tls(member, elsewhere)
        await reports_tls_error(member, tls_access(member, ca.pem), "not for the name or address in --etcd-endpoints")
        speak_tls(member, late)
        await reports_tls_error(member, tls_access(member, ca.pem), "has expired")
        speak_tls(member, good, clients=ca)
        await works(member, tls_access(member, ca.pem, good))
        await reports_tls_error(member, tls_access(member, ca.pem), "or asks for one: --etcd-cert and --etcd-key")
        await reports_tls_error(member, tls_access(member, ca.pem, strange), "refuses this daemon's certificate")
        await reports_tls_error(member, tls_access(member, ca.pem, late), "refuses")

    with etcd(tmp_path, program=program) as cluster:
        aio.run(story(cluster.members[0]))


@PROGRAMS
def test_certificates_may_be_replaced_while_the_daemon_runs(tmp_path: Path, program: Path | None) -> None:
    """All files are new, the CA too. For a while only half of them are there, as when they are copied one by one."""
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    files = tmp_path / "files"
    files.mkdir()

    def install(authority: Authority, *names: str) -> None:
        for name in names:
            (files / name).write_bytes((authority.directory / name).read_bytes())

    async def story(member: EtcdMember) -> None:
        install(old, "ca.pem", "daemon.pem", "daemon.key")
        async with connected(tls_access(member, files / "ca.pem", files / "daemon")) as client, watched(client) as seen:
            await client.persist(lambda: client.txn(put(PREFIX + b"1")))
            await until(lambda: PREFIX + b"1" in seen)
            speak_tls(member, new.directory / "etcd", clients=new)
            await trouble(client, EtcdTrouble.UNREACHABLE, "not signed by the CA in --etcd-ca")
            (files / "daemon.key").unlink()
            install(new, "ca.pem", "daemon.pem")
            for _ in range(3):
                assert isinstance(await failing(client, put(PREFIX + b"2")), EtcdError)
            install(new, "daemon.key")
            async with aio.timeout(PATIENCE_S):
                await client.persist(lambda: client.txn(put(PREFIX + b"2")))
            await until(lambda: PREFIX + b"2" in seen)

    for authority in (old, new):
        authority.sign("etcd")
        authority.sign("daemon")
    with etcd(tmp_path, program=program) as cluster:
        (member,) = cluster.members
        speak_tls(member, old.directory / "etcd", clients=old)
        aio.run(story(member))


def test_unusable_files_are_refused_at_start(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    good, other = ca.sign("good"), ca.sign("other")
    secret, key = tmp_path / "secret.key", other.with_suffix(".key")
    subprocess.run(
        ["openssl", "ec", "-aes128", "-passout", "pass:x", "-in", f"{good}.key", "-out", secret],
        check=True,
        capture_output=True,
    )
    for options, words in (
        ([f"--etcd-ca={ca.pem}", f"--etcd-cert={good}.pem", f"--etcd-key={good}.key"], ""),
        ([f"--etcd-ca={key}"], f"--etcd-ca={key}: expected a certificate in PEM format"),
        ([f"--etcd-cert={key}", f"--etcd-key={key}"], f"--etcd-cert={key}: expected a certificate in PEM format"),
        ([f"--etcd-cert={good}.pem", f"--etcd-key={key}"], f"--etcd-key={key} is not the key of the certificate in"),
        ([f"--etcd-cert={good}.pem", f"--etcd-key={ca.pem}"], f"--etcd-key={ca.pem}: expected a private key in PEM"),
        ([f"--etcd-cert={good}.pem", f"--etcd-key={secret}"], "expected one without a passphrase"),
    ):
        message = ""
        try:
            load(["--backend=etcd", "--etcd-endpoints=a:1", *options], {})
        except ConfigError as error:
            message = str(error)
        assert words in message
        assert bool(words) == bool(message)


def test_a_daemon_without_access_to_etcd_logs_the_reason_and_serves_when_it_has_access(tmp_path: Path) -> None:
    ca, other = Authority(tmp_path), Authority(tmp_path, "other")
    trusted = tmp_path / "trusted.pem"
    trusted.write_bytes(other.pem.read_bytes())

    def refused() -> int:
        return (tmp_path / "m0.log").read_text().count("rejected connection")

    async def story(member: EtcdMember, served: DaemonProcess) -> None:
        await until(lambda: refused() >= 5)
        assert f"listens on {served.endpoint} (etcd)" in served.text()
        assert "serves on" not in served.text()
        trusted.write_bytes(ca.pem.read_bytes())
        await until(lambda: f"serves on {served.endpoint} (etcd)" in served.text())
        lines = [line for line in served.text().splitlines() if not line.startswith("rendezvousd ")]
        events = [json.loads(line)["event"] for line in lines]  # no output of gRPC itself
        assert "not signed by the CA in --etcd-ca" in events[0]

    with etcd(tmp_path) as cluster:
        (member,) = cluster.members
        speak_tls(member, ca.sign("good"))
        aio.run(until(lambda: shows_certificate(member)))  # or the first reason would be another one
        options = (f"--etcd-endpoints={member.endpoint}", f"--etcd-ca={trusted}", "--log-format=json")
        with daemon(tmp_path, "--backend=etcd", *options) as served:
            aio.run(story(member, served))


@contextlib.asynccontextmanager
async def watched(client: EtcdClient) -> AsyncIterator[set[bytes]]:
    """Return a growing list of the keys that a watch has seen."""
    seen: set[bytes] = set()

    async def follow() -> None:
        async for events in client.watch(PREFIX, prefix_end(PREFIX), after=1):
            seen.update(event.kv.key for event in events)

    task = asyncio.create_task(follow())
    try:
        yield seen
    finally:
        task.cancel()
        await asyncio.wait([task])
